//! Publishes an event only if its transaction commits: `cargo run --example outbox`.

use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Inbox, MemoryBroker, MessageId, NewMessage, Outbox};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let inbox = Inbox::new(SqliteInbox::open(":memory:").await?, "billing")?;
    inbox.setup().await?;
    let outbox = Outbox::new(&inbox)?;

    // order-17 is delivered twice, and order-18 fails after it has sent its event.
    for (order, cents) in [("order-17", 250), ("order-18", -1), ("order-17", 250)] {
        let processing = inbox.process(MessageId::new(order)?, async |tx| {
            let event = NewMessage::json(format!("invoice-of-{order}"), &cents)?;
            outbox.send(tx, event.subject("invoices.created")).await?;
            tx.execute_batch("CREATE TABLE IF NOT EXISTS invoices (order_id TEXT, cents INTEGER CHECK (cents > 0))")?;
            tx.execute("INSERT INTO invoices VALUES (?1, ?2)", (order, cents))?;
            Ok::<_, BoxError>(())
        });
        if let Err(error) = processing.await {
            println!("{order} is rolled back: {error:#}");
        }
    }

    // The relay publishes what is committed. In a service, it runs all the time.
    let broker = MemoryBroker::new();
    let relay = outbox.relay(broker.clone());
    relay.until(async move { drop(outbox.drained().await) }).run().await?;
    println!("events published: {}", broker.unacknowledged());
    Ok(())
}
