//! [`Source`]: what the program needs from each broker.

use std::sync::Arc;

use inbox::{Broker, Publisher};

use crate::Result;

/// The stream, topic or queue with the orders.
pub(crate) trait Source: Clone + Send + Sync + 'static {
    type Broker: Broker;

    async fn subscribe(&self) -> Result<Self::Broker>;

    /// Returns whether all messages are acknowledged. RabbitMQ can only tell whether all are delivered.
    fn is_drained(&self) -> impl Future<Output = Result<bool>> + Send;

    /// Creates a stream, topic or queue for `subject` if there is none, and returns a publisher.
    async fn publisher(&self, subject: &str) -> Result<Arc<dyn Publisher>>;
}
