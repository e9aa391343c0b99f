//! What the application of each store does.

use inbox::{BoxError, Inbox, MessageId, Outcome, Transactions, Upkeep};

pub async fn process_a_message<S: Transactions + Upkeep>(store: S) -> Result<(), BoxError> {
    let inbox = Inbox::new(store, "billing")?;
    inbox.setup().await?;
    let handler = async |_: &mut S::Tx| Ok::<_, BoxError>(());
    for _delivery in 0..2 {
        if let Outcome::Processed(()) = inbox.process(MessageId::new("order-17")?, handler).await? {
            println!("processed");
        }
    }
    Ok(())
}
