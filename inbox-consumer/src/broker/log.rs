//! [`Log`], the trait for brokers whose messages have positions, and its types.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
#[cfg(doc)]
use inbox_core::ErrorKind;
use inbox_core::{Message, MessageId, Result};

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
/// If the broker denies a permission that only these methods need, the async methods return [`ErrorKind::Denied`] and
/// name the permission. If no call has succeeded yet, the consumer then runs without checkpoints. Return
/// [`ErrorKind::Unavailable`] for any other failure.
#[async_trait]
pub trait Log: Send + Sync + 'static {
    /// Returns the name of the subscription, such as a Kafka consumer group. All clients that share the work must
    /// return the same name.
    fn subscription(&self) -> String;

    /// Returns the subscription's progress in each partition that this client reads. The result must be no older than
    /// the call.
    ///
    /// The consumer calls this before its first fetch, about once a second, and after [`close`](super::Broker::close).
    /// Start reporting a partition before its first message is delivered. After this client loses a partition, keep
    /// reporting its last progress with [`is_over`](LogProgress::is_over) set, until the partition is assigned to this
    /// client again.
    ///
    /// Omit a partition if its [floor](LogProgress::floor) (the committed offset) can pass messages that nobody has
    /// acked. The consumer would consider those messages finished, and skip them if they were delivered again.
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
    /// Once those messages are acked, the [floor](LogProgress::floor) (the committed offset) must reach this position.
    /// After a subscription is rewound, the consumer postpones deleting old deduplication records until that happens.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn end(&self, partition: &str) -> Result<u64>;

    /// Returns whether the broker currently responds for a partition, either by serving it or by saying that it does
    /// not exist. The partition need not be one that this client reads.
    ///
    /// While a partition's checkpoint is stuck, the consumer postpones deleting old deduplication records, up to a time
    /// limit. Only time during which this method returns `true` counts toward the limit, so a broker outage cannot use
    /// it up.
    ///
    /// The default implementation returns whether [`end`](Self::end) succeeds.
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
    /// After the subscription's filter has changed, the consumer uses this to tell whether a replayed message was
    /// processed under the earlier filter, and can be skipped.
    ///
    /// The default implementation returns `None`, for unknown. A checkpoint then does not skip messages from before the
    /// change.
    fn selects(&self, _filter: &str, _subject: &str) -> Option<bool> {
        None
    }

    /// Sets the name of the database on whose behalf this client acks from now on.
    ///
    /// The name has at most 32 letters and digits. It is `None` if unknown, which is also the initial state. The
    /// consumer calls this before its first fetch.
    ///
    /// If your broker can store a string with its acks, as Kafka does with an offset commit, store this name. Use it to
    /// report [`LogProgress::own_since`] and [`LogProgress::foreign_until`]. When an acked message has no record, the
    /// consumer can then tell whether its own database lost the commit or another database processed the message.
    ///
    /// The default implementation does nothing.
    fn work_for(&self, _database: Option<&str>) {}
}

/// A subscription's progress in one partition. Create it with [`new`](Self::new), and then set the other fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogProgress {
    /// The name of the partition, which is the same for all subscriptions, such as `orders/3`.
    pub partition: Arc<str>,
    /// The position below which the broker has confirmed every ack, like Kafka's committed offset. If messages 0 to 7
    /// and 9 are acked, the floor is 8.
    ///
    /// This says nothing about messages from before the [start of the subscription](Self::since).
    pub floor: u64,
    /// A position above every message that any client has fetched since [`tenure`](Self::tenure) (the partition's
    /// epoch) last changed. Once the broker has confirmed the acks of all deliveries, this equals
    /// [`floor`](Self::floor).
    pub delivered_until: u64,
    /// Like [`delivered_until`](Self::delivered_until), but only for *other* clients: none of them has fetched a
    /// message at or above this position. If any delivery may have gone to another client, set this to
    /// `delivered_until`.
    pub shared_until: u64,
    /// The position at which the subscription started, or to which it was last moved, for example by an offset reset.
    /// From this position on, only consumers' acks have advanced the [floor](Self::floor) (the committed offset). All
    /// clients must report the same value.
    ///
    /// `None` if unknown. The consumer then assumes that the subscription was moved whenever [`tenure`](Self::tenure)
    /// changes, so all clients must report the same `tenure`.
    pub since: Option<u64>,
    /// A position below which the subscription has delivered nothing to any client. The consumer does not expect
    /// earlier messages to have been processed.
    ///
    /// Set it if you know this position, but not [where the subscription started](Self::since). Unlike `since`, it need
    /// not be reported by all clients.
    pub first_delivery: Option<u64>,
    /// The number of deliveries to all clients, including redeliveries, since the subscription started or was last
    /// moved.
    ///
    /// Set it if someone can move the subscription without changing [`since`](Self::since). The consumer uses the count
    /// to tell skipped messages from lost commits.
    ///
    /// For example, the first message without a record is 100 messages before
    /// [`delivered_until`](Self::delivered_until), but the broker has made only 30 deliveries. The subscription must
    /// have been moved past messages, so the consumer does not process them.
    pub deliveries: Option<u64>,
    /// The highest [delivery number](Fetched::number) issued to any client, or zero before the first delivery. `None`
    /// if the broker does not number deliveries.
    ///
    /// Take it from the same server response as the positions in this struct.
    pub last_number: Option<u64>,
    /// The position from which every ack came from a client that uses the same database as this client. `None` if the
    /// broker does not know. [`Log::work_for`] tells a client the name of its database.
    pub own_since: Option<u64>,
    /// The position up to which messages were acked by clients that [use a different database](Log::work_for) than this
    /// client. Zero if the broker knows of no such client.
    pub foreign_until: u64,
    /// The highest position that the partition's previous owner acked, and the id that it derived for that message.
    /// `None` if unknown. Report it if you report [`own_since`](Self::own_since).
    ///
    /// If the consumer derives another id, it cannot find that owner's records, and does not rerun its messages.
    pub inherited_ack: Option<(u64, MessageId)>,
    /// An opaque epoch, which tells the consumer when its earlier observations of the partition no longer hold.
    ///
    /// Change it whenever the [floor](Self::floor) (the committed offset) may have jumped, or the log may have been
    /// replaced. For example, change it when the partition is assigned or the subscription is recreated. Successive
    /// owners of a partition must use different values.
    pub tenure: String,
    /// The subscription's filter, in a format of the broker's choice. Empty if the subscription receives all messages.
    pub filter: String,
    /// Whether this client has lost the partition, or is closed.
    pub is_over: bool,
}

impl LogProgress {
    /// Creates a progress report in which all messages below `floor` are acked, and no later message has been
    /// delivered. The optional fields are `None`.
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
            inherited_ack: None,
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
    /// The number of messages in the range that was read that the broker knows it has deleted.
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
