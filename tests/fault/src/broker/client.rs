//! [`Client`]: what the test needs from each broker.

use std::sync::Arc;

use inbox::{BoxError, Publisher, async_trait};

use crate::workload::{Event, Group, Topic};

#[async_trait(?Send)]
pub(crate) trait Client {
    /// Creates the subscriptions of these groups. Only the producer calls this.
    async fn set_up(&self, groups: &[Group]) -> Result<(), BoxError>;

    /// Publishes an order, and returns its position when the broker has confirmed it. Positions count up from 1.
    async fn publish(&self, event: Event) -> Result<u64, BoxError>;

    /// Returns the position up to which a subscription has acknowledged all orders.
    async fn acknowledged(&self, subscription: &str) -> Result<u64, BoxError>;

    /// Deletes the orders up to this position, so that the broker cannot deliver them again.
    async fn expire(&self, position: u64) -> Result<(), BoxError>;

    /// Deletes all orders, of which `end` is the last position. No consumer may be running.
    async fn clear(&self, _groups: &[Group], end: u64) -> Result<(), BoxError> {
        self.expire(end).await
    }

    /// Makes the subscriptions of these groups begin again at the oldest message. No consumer may be running.
    async fn lose_offsets(&self, _groups: &[Group]) -> Result<(), BoxError> {
        Err("this broker has no offsets".into())
    }

    /// Returns whether a subscription has acknowledged all invoices.
    async fn is_drained(&self, subscription: &str) -> Result<bool, BoxError>;

    async fn subscribe(&self, topic: Topic, subscription: &str) -> Result<Subscription, BoxError>;

    /// Returns a publisher for which the subject of a message is the name of its topic.
    fn publisher(&self) -> Result<Arc<dyn Publisher>, BoxError>;
}

#[allow(clippy::large_enum_variant, reason = "it is unpacked at once")]
pub(crate) enum Subscription {
    JetStream(inbox::nats::JetStream),
    Kafka(inbox::kafka::Kafka),
    RabbitMq(inbox::rabbitmq::RabbitMq),
    Sqs(inbox::sqs::Sqs),
}
