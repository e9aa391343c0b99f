//! Adds up to 250 payments with one statement, and sets a bad one aside: `cargo run --example batches`.

use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{BoxError, Consumer, Error, FailedAt, Inbox, MemoryBroker, Message};

fn add_up(tx: &SqliteTx, payments: &[&Message]) -> Result<(), BoxError> {
    let mut sum = 0;
    for (position, payment) in payments.iter().enumerate() {
        let cents = String::from_utf8_lossy(&payment.payload).parse::<i64>();
        // This payment becomes a dead letter, and the others run again without it.
        sum += cents.map_err(|error| FailedAt::new([position], Error::poison(error)))?;
    }
    tx.execute_batch("CREATE TABLE IF NOT EXISTS takings (cents INTEGER)")?;
    tx.execute("INSERT INTO takings VALUES (?1)", [sum])?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let inbox = Inbox::new(SqliteInbox::open(":memory:").await?, "takings")?;
    inbox.setup().await?;

    let broker = MemoryBroker::new();
    broker.publish("payments", "payment-x", "a lot");
    for number in (0..1_000).chain(0..100) {
        broker.publish("payments", &format!("payment-{number}"), "250");
    }

    let counts = Consumer::new(broker.clone(), inbox)
        .batch(250)
        .until(async move { broker.drained().await })
        .run_batches(async |tx, payments| add_up(tx, payments))
        .await?;
    println!("processed: {}, dead letters: {}", counts.processed, counts.dead);
    Ok(())
}
