//! Looks up and creates RabbitMQ queues.

use inbox::rabbitmq::{Endpoint, Queue};
use inbox::{BoxError, ErrorKind};

/// Makes sure that a queue exists, and returns its description. A new one is a quorum queue.
pub(crate) async fn require_queue(endpoint: &Endpoint, name: &str, may_create: bool) -> Result<Queue, BoxError> {
    let (existing, quorum) = (Queue::existing(name), Queue::quorum(name));
    let is_missing = match existing.declare(endpoint).await {
        Ok(_) => false,
        Err(error) if error.kind() != ErrorKind::Broker => return Err(error.into()),
        Err(_) if may_create => true,
        Err(error) => {
            return Err(format!("cannot find the queue {name:?}: {error}; create it with `publish --create`").into());
        }
    };
    match quorum.declare(endpoint).await {
        Ok(_) => Ok(quorum),
        // Someone else has declared it, with other arguments or permissions.
        Err(error) if !is_missing && !error.is_retryable() => Ok(existing),
        Err(error) => Err(error.into()),
    }
}
