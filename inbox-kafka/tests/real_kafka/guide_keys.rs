use inbox::kafka::Kafka;
use inbox::postgres::PostgresInbox;
use inbox::{Consumer, Inbox};

fn consumer(kafka: Kafka, inbox: Inbox<PostgresInbox>) -> Consumer<Kafka, PostgresInbox> {
    Consumer::new(kafka, inbox).in_order_of(|message| {
        // A message without a key waits for no other.
        let key = message.ordering_key().unwrap_or_else(|| message.id.to_string());
        format!("{}/{key}", message.subject)
    })
}
