//! [`Log`], the trait for brokers whose messages have positions, and its types.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
#[cfg(doc)]
use inbox_core::ErrorKind;
use inbox_core::{Message, Result};

use super::{FetchLimit, Fetched};

/// Read access to a broker's log, which [checkpoints](crate::Consumer::checkpoints) require. Return it from
/// [`Broker::log`](super::Broker::log).
///
/// A log consists of partitions, in which messages have ascending positions, such as Kafka offsets or JetStream
/// sequence numbers. Not every position has a message. For each partition, the broker reports two things in particular:
///
/// - The [*floor*](LogProgress::floor) is the position below which the broker has confirmed every ack, such as Kafka's
///   committed offset or JetStream's ack floor.
/// - The [*tenure*](LogProgress::tenure) is an opaque epoch. It changes whenever the floor may have jumped or the log
///   may have been replaced, as in a rebalance.
///
/// The consumer calls these methods concurrently with fetches, from one task per shard, and may drop their futures.
///
/// The async methods return [`ErrorKind::Denied`], naming the permission, if the user lacks one that is not needed just
/// to consume. If they have never succeeded, the consumer then runs without checkpoints. Other failures are
/// [`ErrorKind::Unavailable`].
#[async_trait]
pub trait Log: Send + Sync + 'static {
    /// Returns the name of the subscription, such as a Kafka consumer group. All clients that share the work must
    /// return the same name.
    fn subscription(&self) -> String;

    /// Returns the subscription's progress in each partition that this client reads. The result must be no older than
    /// the call.
    ///
    /// The consumer calls this before its first fetch, about once a second, and after [`close`](super::Broker::close).
    /// Report a partition from before its first delivery. After this client loses a partition, keep reporting its last
    /// progress with [`is_over`](LogProgress::is_over) set, until the partition is assigned to this client again.
    ///
    /// Omit a partition if its floor can advance past messages that nobody has acked, because a replay would skip them.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn progress(&self) -> Result<Vec<LogProgress>>;

    /// Reads the messages at `positions` that match the subscription's filter, in order, without affecting the
    /// subscription.
    ///
    /// The messages must have the same ids, times and contents as when they are delivered. Read the log **as it is
    /// now**, and do not wait for new messages.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn read(&self, partition: &str, positions: Range<u64>, limit: FetchLimit) -> Result<Excerpt>;

    /// Returns a position above all messages that the subscription can currently receive.
    ///
    /// The [floor](LogProgress::floor) must reach this position once those messages are acked, because purges wait for
    /// that after a rewind.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn end(&self, partition: &str) -> Result<u64>;

    /// Returns whether the broker currently responds for a partition, either by serving it or by saying that it does
    /// not exist. The partition need not be one that this client reads.
    ///
    /// Purges eventually stop waiting for a checkpoint that does not advance. Only time during which this returns
    /// `true` counts toward that limit, so that a broker outage does not use it up. The default implementation returns
    /// whether [`end`](Self::end) succeeds.
    async fn answers_for(&self, partition: &str) -> bool {
        self.end(partition).await.is_ok()
    }

    /// Reads the message that is currently at a position, **ignoring the subscription's filter**.
    ///
    /// The consumer compares the result with a message that it saw earlier, to detect a truncated or recreated log. The
    /// default implementation calls [`read`](Self::read), which is enough for a broker without filters.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn message_at(&self, partition: &str, position: u64) -> Result<Option<Message>> {
        let limit = FetchLimit::new(1, usize::MAX);
        let mut excerpt = self.read(partition, position..position + 1, limit).await?;
        Ok(excerpt.messages.pop().map(|fetched| fetched.message))
    }

    /// Returns whether `filter`, an earlier value of [`LogProgress::filter`], matches messages with `subject`.
    ///
    /// The default implementation returns `None`, for unknown. After a filter change, the checkpoint then no longer
    /// skips the messages that were finished under the earlier filter.
    fn selects(&self, _filter: &str, _subject: &str) -> Option<bool> {
        None
    }

    /// Sets the name of the database on whose behalf this client acks from now on.
    ///
    /// The name has at most 32 letters and digits. It is `None` if unknown, which is also the initial state. The
    /// consumer calls this before its first fetch.
    ///
    /// A broker that can store the name with its acks uses it to report [`LogProgress::own_since`] and
    /// [`LogProgress::foreign_until`]. With those, the consumer can tell messages that its database has lost from
    /// messages that another database processed. The default implementation does nothing.
    fn work_for(&self, _database: Option<&str>) {}
}

/// A subscription's progress in one partition. Create it with [`new`](Self::new), and then set the other fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogProgress {
    /// The name of the partition, which is the same for all subscriptions, such as `orders/3`.
    pub partition: Arc<str>,
    /// The ack floor: the broker has confirmed the acks of all messages from [`since`](Self::since) up to, but not
    /// including, this position. If messages 0 to 7 and 9 are acked, the floor is 8.
    pub floor: u64,
    /// An exclusive upper bound on the positions that any client has fetched in the current [tenure](Self::tenure). It
    /// equals the floor once the broker has confirmed the acks of all deliveries.
    pub delivered_until: u64,
    /// An exclusive upper bound on the positions that *other* clients have fetched in the current tenure. Set it to
    /// `delivered_until` if any of the deliveries may have gone to another client.
    pub shared_until: u64,
    /// The position at which the subscription started, or to which an operator or another program last moved it. From
    /// here on, only consumers' acks have advanced the floor. All clients must report the same value.
    ///
    /// `None` if unknown. All clients must then report the same [`tenure`](Self::tenure), because the consumer treats a
    /// change of tenure as a move.
    pub since: Option<u64>,
    /// A lower bound on the positions delivered to any client. Set it if you know this but not [`since`](Self::since),
    /// so that the consumer does not expect records for messages from before a new subscription started. Other clients
    /// need not report it.
    pub first_delivery: Option<u64>,
    /// The number of deliveries to all clients, including redeliveries, since the subscription started or was last
    /// moved.
    ///
    /// Set it if a move can leave [`since`](Self::since) unchanged. The consumer counts the messages from the first one
    /// without a record up to [`delivered_until`](Self::delivered_until). If they outnumber the deliveries, it
    /// concludes that the subscription was moved, and does not reprocess them.
    pub deliveries: Option<u64>,
    /// The highest [delivery number](Fetched::number) issued to any client, or zero before the first delivery. It must
    /// be from the same moment as the positions. `None` if the broker does not number deliveries.
    pub last_number: Option<u64>,
    /// The position from which only clients that [work for](Log::work_for) this client's database have advanced the
    /// floor. `None` if the broker does not know.
    pub own_since: Option<u64>,
    /// The position up to which clients that work for another database have advanced the floor. Zero if the broker
    /// knows of no such client.
    pub foreign_until: u64,
    /// An opaque epoch. It must change whenever the floor may have jumped or the log may have been replaced, such as
    /// when the partition is assigned or the subscription is recreated. Successive owners of a partition must use
    /// different values.
    pub tenure: String,
    /// The subscription's filter, in a format of the broker's choice. Empty if the subscription receives all messages.
    pub filter: String,
    /// Whether this client has lost the partition, or is closed.
    pub is_over: bool,
}

impl LogProgress {
    /// Creates the progress of a subscription that has delivered nothing at or above `floor`, and whose start is
    /// unknown.
    pub fn new(partition: impl Into<Arc<str>>, tenure: impl Into<String>, floor: u64) -> Self {
        Self {
            partition: partition.into(),
            floor,
            delivered_until: floor,
            shared_until: floor,
            since: None,
            first_delivery: None,
            deliveries: None,
            last_number: None,
            own_since: None,
            foreign_until: 0,
            tenure: tenure.into(),
            filter: String::new(),
            is_over: false,
        }
    }
}

/// The result of [`Log::read`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Excerpt {
    /// The messages, each with its position as its receipt.
    pub messages: Vec<Fetched<u64>>,
    /// The position at which the read stopped. `messages` must include every matching message from the start of the
    /// requested range up to, but not including, this position. It must be greater than the range's start, and at most
    /// the range's end.
    pub end: u64,
    /// How many of the positions that were read held messages that the broker has deleted, as far as it knows.
    pub deleted: u64,
}

impl Excerpt {
    /// Creates an excerpt with no deleted positions.
    pub const fn new(messages: Vec<Fetched<u64>>, end: u64) -> Self {
        Self {
            messages,
            end,
            deleted: 0,
        }
    }
}
