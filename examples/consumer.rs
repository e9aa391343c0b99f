//! Writes an invoice to PostgreSQL for each order from NATS JetStream, until you press Ctrl-C.
//!
//! ```text
//! export DATABASE_URL=postgres://localhost/billing NATS_URL=nats://localhost
//! cargo run --example consumer --features nats,postgres,service
//! nats pub billing.orders 250 --header Nats-Msg-Id:order-17
//! ```

use inbox::nats::JetStream;
use inbox::nats::async_nats::{self, jetstream};
use inbox::postgres::{PostgresInbox, PostgresTx, sqlx};
use inbox::{BoxError, Consumer, Inbox, Message, Routes, Service};

async fn write_invoice(tx: &mut PostgresTx, cents: String, (): &(), order: &Message) -> Result<(), BoxError> {
    let cents: i64 = cents.parse()?;
    let insert = sqlx::query("INSERT INTO invoices VALUES ($1, $2)");
    insert.bind(&order.original_id).bind(cents).execute(&mut **tx).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt::init(); // logs why messages fail
    let setting = |name| std::env::var(name).map_err(|_| format!("set the variable {name}"));

    let store = PostgresInbox::connect(&setting("DATABASE_URL")?).await?;
    let table = "CREATE TABLE IF NOT EXISTS invoices (order_id text, cents bigint)";
    sqlx::query(table).execute(store.pool()).await?;
    let inbox = Inbox::new(store, "billing")?;
    inbox.setup().await?;

    let jetstream = jetstream::new(async_nats::connect(setting("NATS_URL")?).await?);
    let stream = jetstream::stream::Config {
        name: "BILLING".into(),
        subjects: vec!["billing.>".into()],
        ..Default::default()
    };
    let durable = jetstream::consumer::pull::Config {
        durable_name: Some("billing".into()),
        ..Default::default()
    };
    let stream = jetstream.get_or_create_stream(stream).await?;
    let orders = JetStream::new(stream.get_or_create_consumer("billing", durable).await?)?;

    let consumer = Consumer::new(orders.context(jetstream), inbox);
    let counts = consumer.counts();
    let routes = Routes::new(()).on("billing.orders", write_invoice);
    Service::new().consumer(consumer, routes).run().await?;
    println!("{} messages processed", counts.get().processed);
    Ok(())
}
