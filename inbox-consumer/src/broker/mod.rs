//! For authors of brokers: the traits to implement, and their types. Applications use [`Consumer`](crate::Consumer) instead.
//!
//! | for | implement |
//! | --- | --- |
//! | **required** | [`fetch`](Broker::fetch), [`ack`](Broker::ack), [`nack`](Broker::nack), [`extend`](Broker::extend) and [`ack_deadline`](Broker::ack_deadline) |
//! | order and partitions | [`keep_order`](Broker::keep_order), [`is_current`](Broker::is_current), [`close`](Broker::close) |
//! | restores and replays | [`Log`], returned by [`Broker::log`] |
//! | ordered ids | [`id_source`](Broker::id_source) |
//! | the outbox | [`Publisher`](crate::Publisher) |
//! | **operators** | [`source`](Broker::source), [`ping`](Broker::ping) |
//! | **only speed and memory** | [`ack_batch`](Broker::ack_batch), [`fetch_within`](Broker::fetch_within) |

pub(crate) mod aliases;
pub(crate) mod erased;
mod fetched;
pub(crate) mod ids;
mod log;
pub(crate) mod memory;
pub(crate) mod none;
pub(crate) mod publisher;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use inbox_core::Result;
#[cfg(doc)]
use inbox_core::{Error, ErrorKind};

pub use self::fetched::{FetchLimit, Fetched, LogPosition};
pub use self::log::{Excerpt, Log, LogProgress};
use crate::broker::ids::IdSource;
pub use crate::broker::publisher::is_named_follow_up;

/// A message broker that delivers each message at least once.
///
/// Implement this trait to connect a broker, as the crate `inbox-nats` does for JetStream. The consumer limits the
/// attempts itself, so the broker must redeliver a message **without limit** until it is acknowledged.
#[async_trait]
pub trait Broker: Send + Sync + 'static {
    /// Identifies a delivery when it is acknowledged.
    type Receipt: Clone + Send + Sync + 'static;

    /// Waits briefly for messages, and returns at most `limit` of them. Returns an empty list only if the broker works and
    /// has none, because that ends an outage.
    ///
    /// The consumer always awaits the result, unless the shutdown times out.
    ///
    /// # Errors
    ///
    /// Implementations return the error for as long as the failure lasts, and create their client again if it is dead:
    ///
    /// - [`ErrorKind::Broker`] if the broker answers that the subscription is gone or unsuitable. This stops the consumer.
    /// - [`ErrorKind::Denied`] if it refuses the login or a permission. This stops the consumer only if no fetch has worked
    ///   yet, as does any other error that is not [retryable](Error::is_retryable).
    /// - [`ErrorKind::Unavailable`] for any other failure, whatever its code. The consumer tries again after a pause.
    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<Self::Receipt>>>;

    /// Acknowledges a message, and waits for the broker's confirmation if it sends one.
    ///
    /// Acknowledgements come in any order. A broker that commits offsets may do so later, at the latest in
    /// [`close`](Self::close).
    ///
    /// # Errors
    ///
    /// Implementations return an error if the broker did not confirm. It then redelivers the message, which is a
    /// duplicate.
    async fn ack(&self, delivery: Committed<Self::Receipt>) -> Result<()>;

    /// Tells the broker to redeliver a message after `delay`.
    ///
    /// # Errors
    ///
    /// Implementations return an error if the request failed. The broker then redelivers the message after its
    /// deadline.
    async fn nack(&self, delivery: &Self::Receipt, delay: Duration) -> Result<()>;

    /// Tells the broker that a message is still being processed, which restarts its deadline.
    ///
    /// # Errors
    ///
    /// Implementations return an error if the request failed.
    async fn extend(&self, delivery: &Self::Receipt) -> Result<()>;

    /// Returns how long the broker waits for an acknowledgement before it redelivers a message. [`extend`](Self::extend)
    /// restarts this time. Returns `None` if the broker waits as long as this client is connected.
    fn ack_deadline(&self) -> Option<Duration>;

    /// Like [`fetch`](Self::fetch), but also limits the bytes. The consumer calls this method, one call at a time. The
    /// default implementation ignores the bytes.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`fetch`](Self::fetch).
    async fn fetch_within(&self, limit: FetchLimit) -> Result<Vec<Fetched<Self::Receipt>>> {
        self.fetch(limit.messages).await
    }

    /// Acknowledges several messages. Returns one result per message, in the same order. The default implementation
    /// calls [`ack`](Self::ack) for all of them at the same time.
    async fn ack_batch(&self, deliveries: Vec<Committed<Self::Receipt>>) -> Vec<Result<()>> {
        join_all(deliveries.into_iter().map(|delivery| self.ack(delivery))).await
    }

    /// Asks the broker to deliver messages in order from now on, and returns what it promises. A consumer with
    /// [ordering keys](crate::Consumer::in_order_of) calls this once, before its first fetch.
    fn keep_order(&self) -> DeliveryOrder {
        DeliveryOrder::Unknown
    }

    /// Returns `false` if the broker has taken a delivery back, for example with its partition or channel. The consumer
    /// then skips the message, unless it has begun to process it. The default implementation returns `true`.
    fn is_current(&self, delivery: &Self::Receipt) -> bool {
        let _ = delivery;
        true
    }

    /// Names what this client reads, such as its topics or its queue, in the same words for all clients that share the work.
    /// `check` warns if the sources of one group differ. The default implementation returns `None`, for unknown.
    fn source(&self) -> Option<String> {
        None
    }

    /// Returns the source with which it [identifies](IdSource::identify) messages. With it, the consumer refuses to start if its
    /// ids are not [ordered](crate::OrderedIds) like the group's records. The default implementation returns `None`, which
    /// counts as unordered.
    fn id_source(&self) -> Option<IdSource> {
        None
    }

    /// Checks that the broker can be reached, without subscribing or taking a message. The consumer calls this every two seconds,
    /// also during a fetch, so that its [status](crate::Status) is right while it stands by, is paused or has no room for
    /// messages. The default implementation returns `Ok`, and only fetches then show an outage.
    ///
    /// The future is dropped when the shutdown begins.
    ///
    /// # Errors
    ///
    /// Implementations return an error for as long as the broker cannot be reached, and connect again if necessary. No error of
    /// this method stops the consumer. Five seconds without an answer count as an outage too.
    async fn ping(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the broker's log, if its messages have positions and can be read again. The consumer then keeps
    /// [checkpoints](crate::Consumer::checkpoints). It calls this once, before its first fetch. The default implementation
    /// returns `None`.
    fn log(&self) -> Option<Arc<dyn Log>> {
        None
    }

    /// Ends the subscription, after the consumer has acknowledged or returned all its messages. The default
    /// implementation does nothing.
    ///
    /// # Errors
    ///
    /// Implementations return an error if the broker did not answer. The consumer logs it.
    async fn close(&self) -> Result<()> {
        Ok(())
    }
}

/// What a broker promises about the order of its deliveries. See [`Broker::keep_order`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeliveryOrder {
    /// Later messages may overtake a lost delivery. The consumer reports each redelivery as out of order.
    Unknown,
    /// A fetch returns a message only if each earlier one of its stream or partition is acknowledged, or was returned
    /// by this client before.
    Kept,
    /// Like [`Kept`](Self::Kept), but clients that share the subscription would hold each other up. So consumers take a
    /// lease in the store, and only its holder fetches.
    KeptForOneClient {
        /// The name of the subscription, which is the same in all processes that share it. Not blank.
        subscription: String,
    },
}

/// Proves that a delivery can be acknowledged, because the store has committed the message or taken it over.
///
/// Only the consumer can create this type, after the commit. So **an acknowledgement before the commit does not
/// compile**:
///
/// ```compile_fail,E0423
/// use inbox_consumer::{Broker, Committed};
///
/// async fn too_early<B: Broker>(broker: &B, receipt: B::Receipt) {
///     let _ = broker.ack(Committed(receipt)).await;
/// }
/// ```
#[derive(Debug)]
#[must_use = "acknowledge the message"]
pub struct Committed<R>(R);

impl<R> Committed<R> {
    /// Call this only after a commit, or if the message already has a committed record.
    pub(crate) const fn new(receipt: R) -> Self {
        Self(receipt)
    }

    /// Creates the proof without a commit, to test a broker. In an application, this would lose messages.
    #[cfg(feature = "test-util")]
    pub const fn for_tests(receipt: R) -> Self {
        Self(receipt)
    }

    fn into_receipt(self) -> R {
        self.0
    }

    /// Returns the receipt of the delivery.
    pub const fn receipt(&self) -> &R {
        &self.0
    }
}
