//! What the application of each broker does.

use inbox::{BoxError, Broker, Consumer, Inbox, MemoryInbox, Message, MessageId, Publisher};

pub async fn process_a_message(publisher: impl Publisher, broker: impl Broker) -> Result<(), BoxError> {
    let mut order = Message::new(MessageId::new("order-17")?, "{}");
    order.subject = "orders".into();
    publisher.publish(&[&order]).await.remove(0)?;

    let (sender, mut handled) = tokio::sync::mpsc::unbounded_channel();
    let counts = Consumer::new(broker, Inbox::new(MemoryInbox::new(), "billing")?)
        .until(async move { handled.recv().await.unwrap_or_default() })
        .run(async |_, _| sender.send(()))
        .await?;
    assert_eq!(counts.processed, 1);
    println!("processed");
    Ok(())
}
