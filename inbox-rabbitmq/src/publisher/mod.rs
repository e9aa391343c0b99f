//! [`RabbitMqPublisher`], the [`Publisher`] for an exchange.

mod connection;
mod idle;
mod sender;

use std::collections::HashMap;
use std::time::Duration;

use async_trait::async_trait;
use inbox_consumer::Publisher;
use inbox_core::{ErrorKind, Message, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use self::connection::LazyConnection;
use self::sender::Sender;
use crate::connection::endpoint::Endpoint;
use crate::error::timed_out;

/// The time limit for one call of `publish`.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(14);

/// How long a subject stays on the second connection after it has got no answer.
const QUARANTINE_DURATION: Duration = Duration::from_mins(10);

/// Publishes the messages of an outbox to RabbitMQ, and reconnects when necessary.
///
/// Messages are persistent. The subject is the routing key, and the id is the property `message_id`. An id of more than
/// 255 bytes is sent as its UUID. The [headers for properties](crate#messages) set these, except for the id, the user
/// and the timestamp. Without `Amqp-Content-Type`, the header `Content-Type` also sets the property `content_type`.
///
/// A message that no queue is bound for, or that is too large, becomes a dead letter. If the exchange or a permission
/// is missing, or a queue is full and rejects messages, they wait in the outbox.
///
/// A queue that does not answer delays only its own subjects. Each call has a channel to itself, and a subject that has
/// got no answer for 14 seconds uses a second connection for the next ten minutes.
///
/// **A cluster of RabbitMQ 3.10 or earlier skips a classic queue whose node is down.** It confirms a message that has
/// reached another queue, and otherwise says that no queue is bound. So with these versions, the publisher logs a
/// warning, and a message without a queue waits in the outbox, unless you call [`single_node`](Self::single_node).
#[derive(Debug)]
pub struct RabbitMqPublisher {
    endpoint: Endpoint,
    exchange: String,
    is_single_node: bool,
    main: LazyConnection,
    /// The connection for the `quarantined`. It tries one node after the other, while the main connection continues to
    /// work.
    secondary: LazyConnection,
    /// The subjects that have got no answer, with the last time of that.
    quarantined: Mutex<HashMap<String, Instant>>,
}

impl RabbitMqPublisher {
    /// Creates a publisher for the default exchange, where the subject of a message is the name of its queue. It
    /// connects when it has something to publish.
    pub fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            exchange: String::new(),
            is_single_node: false,
            main: LazyConnection::default(),
            secondary: LazyConnection::default(),
            quarantined: Mutex::default(),
        }
    }

    /// Publishes to this exchange, which must exist.
    #[must_use]
    pub fn exchange(mut self, name: impl Into<String>) -> Self {
        self.exchange = name.into();
        self
    }

    /// Declares that the server is not part of a cluster, which a client cannot see. RabbitMQ 3.10 and earlier are then
    /// treated like later versions: a message that no queue is bound for becomes a dead letter.
    #[must_use]
    pub const fn single_node(mut self) -> Self {
        self.is_single_node = true;
        self
    }

    fn any_quarantined(&self, messages: &[&Message]) -> bool {
        let quarantined = self.quarantined.lock();
        let mut times = messages.iter().filter_map(|message| quarantined.get(&message.subject));
        times.any(|time| time.elapsed() < QUARANTINE_DURATION)
    }

    fn quarantine(&self, messages: &[&Message]) {
        let mut quarantined = self.quarantined.lock();
        let now = Instant::now();
        quarantined.retain(|_, time| now.duration_since(*time) < QUARANTINE_DURATION);
        quarantined.extend(messages.iter().map(|message| (message.subject.clone(), now)));
    }

    /// Appends results in the order of the messages. An error applies to all messages that have no result yet.
    async fn publish_into(&self, results: &mut Vec<Result<()>>, messages: &[&Message]) -> Result<()> {
        let deadline = Instant::now() + PUBLISH_TIMEOUT;
        let mut size = messages.len();
        let is_quarantined = self.any_quarantined(messages);
        let connection = if is_quarantined { &self.secondary } else { &self.main };
        while let rest @ [_, ..] = &messages[results.len()..] {
            // Boxed at its first poll, because it is large and rarely needed.
            let connect =
                async { Box::pin(Sender::connect(&self.endpoint, &self.exchange, self.is_single_node)).await };
            let sender = timeout_at(deadline, connection.sender(connect))
                .await
                .map_err(|_| timed_out())??;
            let completed_batches = sender.completed_batches();
            let Ok(sent) = timeout_at(deadline, sender.send(&rest[..size])).await else {
                // An alarm blocks the whole cluster, so it is no reason to suspect these subjects or this node.
                if !sender.is_blocked() {
                    self.quarantine(&rest[..size]);
                    self.endpoint.skip_node(sender.node());
                    if is_quarantined || sender.completed_batches() == completed_batches {
                        sender.abandon();
                    }
                }
                return Err(timed_out());
            };
            match sent {
                Ok(confirmed) => results.extend(confirmed),
                Err(error) if !matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Denied) => {
                    return Err(error);
                }
                Err(error) if size == 1 => results.push(Err(error)),
                // The server has closed the channel because of one message, and does not say which.
                Err(_) => size = 1,
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Publisher for RabbitMqPublisher {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        let mut results = Vec::with_capacity(messages.len());
        if let Err(error) = self.publish_into(&mut results, messages).await {
            results.resize(messages.len(), Err(error));
        }
        results
    }
}
