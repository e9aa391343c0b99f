use inbox::kafka::Kafka;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::postgres::{PostgresInbox, PostgresTx};
use inbox::{BoxError, Consumer, Inbox, Message, Routes};

async fn bill(tx: &mut PostgresTx, body: Vec<u8>, (): &(), message: &Message) -> Result<(), BoxError> {
    // A key is bytes. This one is the name of a customer.
    let customer = message.key().map(std::str::from_utf8).transpose()?;
    let insert = sqlx::query("INSERT INTO invoices (customer, body) VALUES ($1, $2)");
    insert.bind(customer).bind(body).execute(&mut **tx).await?;
    Ok(())
}

async fn consume(database_url: &str, kafka_servers: &str) -> Result<(), BoxError> {
    let store = PostgresInbox::connect(database_url).await?;
    sqlx::query("CREATE TABLE IF NOT EXISTS invoices (customer text, body bytea)").execute(store.pool()).await?;
    let inbox = Inbox::new(store, "billing")?;
    inbox.setup().await?;

    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", kafka_servers).set("group.id", "billing");

    Consumer::new(Kafka::new(&config, &["orders"])?, inbox)
        .concurrency(16)
        .until(async { tokio::signal::ctrl_c().await.unwrap_or_default() })
        .run_parallel(Routes::new(()).on("orders", bill))
        .await?;
    Ok(())
}
