//! [`Fixture`], which connects the suite to the broker under test.

use async_trait::async_trait;
use inbox_consumer::{Broker, Publisher};
use inbox_core::{Headers, Result};

use super::law::Law;

/// Gives the suite **a new, empty subscription**, such as a queue, or a single-partition topic with a consumer group.
///
/// The suite waits for redeliveries, so set ack deadlines and session timeouts to a few seconds. If a method returns an
/// error, the [`Law`] (conformance test) that called it fails.
#[async_trait]
pub trait Fixture: Send + Sync + 'static {
    /// The broker under test.
    type Broker: Broker;

    /// Connects to the subscription, as a new consumer process would do. The suite uses one client at a time, which
    /// must be able to hold 20 unacknowledged messages.
    async fn connect(&self) -> Result<Self::Broker>;

    /// Publishes a message with the broker's native client, and waits until it is stored. Put `id` wherever your
    /// [`Broker`] implementation reads message ids from by default.
    async fn publish(&self, id: Option<&str>, headers: &Headers, payload: &[u8]) -> Result<()>;

    /// Breaks the client's connections, for example at a proxy or by restarting the server. Returns once the client can
    /// reconnect.
    async fn disconnect(&self) -> Result<()>;

    /// Stops a client as if its process had crashed. The default implementation drops it without calling
    /// [`close`](Broker::close).
    async fn crash(&self, broker: Self::Broker) -> Result<()> {
        drop(broker);
        Ok(())
    }

    /// Returns a publisher that sends to the subscription. The default is `None`, which skips the publisher tests.
    async fn publisher(&self) -> Result<Option<Publishing>> {
        Ok(None)
    }

    /// Returns the reason why the conformance test `law` does not apply to this broker, or `None` to run the test. By
    /// default, all tests run.
    fn cannot(&self, law: Law) -> Option<String> {
        let _ = law;
        None
    }
}

/// A publisher under test, and the subjects to publish to.
pub struct Publishing {
    pub(super) publisher: Box<dyn Publisher>,
    pub(super) subject: String,
    pub(super) rejected_subject: String,
}

impl Publishing {
    /// Describes a publisher under test. Messages sent to `subject` must reach the fixture's subscription. The broker
    /// must always reject messages sent to `rejected_subject`, for example because that subject is invalid or has no
    /// route.
    pub fn new(publisher: impl Publisher, subject: impl Into<String>, rejected_subject: impl Into<String>) -> Self {
        Self {
            publisher: Box::new(publisher),
            subject: subject.into(),
            rejected_subject: rejected_subject.into(),
        }
    }
}

impl std::fmt::Debug for Publishing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Publishing")
            .field("subject", &self.subject)
            .finish_non_exhaustive()
    }
}
