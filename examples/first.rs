//! Writes one invoice for each order, although an order is delivered twice. Run it twice: `cargo run --example first`.

use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Inbox, MessageId, Outcome};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let inbox = Inbox::new(SqliteInbox::open("billing.db").await?, "billing")?;
    inbox.setup().await?; // creates the inbox's tables if they are missing

    // The messages, as a broker could deliver them: order-17 twice.
    for (order, cents) in [("order-17", 250), ("order-18", 120), ("order-17", 250)] {
        let processing = inbox.process(MessageId::new(order)?, async |tx| {
            tx.execute_batch("CREATE TABLE IF NOT EXISTS invoices (order_id TEXT, cents INTEGER)")?;
            tx.execute("INSERT INTO invoices VALUES (?1, ?2)", (order, cents))
        });
        match processing.await? {
            Outcome::Processed(_) => println!("{order}: invoiced"),
            Outcome::Duplicate(_) => println!("{order}: duplicate, skipped"),
            Outcome::InFlight(_) => println!("{order}: another consumer is processing it"),
        }
    }
    Ok(())
}
