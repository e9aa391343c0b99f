//! [`Log`], the trait for brokers whose messages have positions, and its types.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
#[cfg(doc)]
use inbox_core::ErrorKind;
use inbox_core::{Message, Result};

use super::{FetchLimit, Fetched};

/// The view of a broker that [checkpoints](crate::Consumer::checkpoints) need. Return it from
/// [`Broker::log`](super::Broker::log).
///
/// A log has partitions, in which messages have ascending positions. Not every position has a message. The consumer calls
/// these methods beside fetches, from one task per shard, and may drop their futures.
///
/// The async methods return [`ErrorKind::Denied`] if the user lacks a permission that consuming does not need, with its name.
/// If they have never worked, the consumer then works without checkpoints. Other failures are [`ErrorKind::Unavailable`].
#[async_trait]
pub trait Log: Send + Sync + 'static {
    /// Names who reads the log, such as a Kafka group, in the same words for all clients that share the work.
    fn subscription(&self) -> String;

    /// Returns how far the subscription is in each partition that this client reads, as of now or later.
    ///
    /// The consumer calls this about once a second, before its first fetch, and after
    /// [`close`](super::Broker::close). A partition is reported from before its first delivery. After this client has lost
    /// it, its last progress is reported as [over](LogProgress::is_over), until the client gets it again.
    ///
    /// Leave a partition out if the broker can pass messages that nobody has acknowledged.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn progress(&self) -> Result<Vec<LogProgress>>;

    /// Reads messages that the subscription's filter selects, in order, without any effect on the subscription. They have the
    /// same ids, times and contents as their deliveries.
    ///
    /// It reads the log **as it is now**, and does not wait for new messages.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn read(&self, partition: &str, positions: Range<u64>, limit: FetchLimit) -> Result<Excerpt>;

    /// Returns a position above all messages that the subscription can get now. Its floor must reach that position once they
    /// are acknowledged, because purges wait for that after a rewind.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn end(&self, partition: &str) -> Result<u64>;

    /// Returns whether the broker serves a partition now, or says that it has no such partition. This client may not read it.
    ///
    /// Purges stop waiting for a checkpoint that does not advance, but only the time counts in which this holds. The default
    /// asks for the [`end`](Self::end).
    async fn answers_for(&self, partition: &str) -> bool {
        self.end(partition).await.is_ok()
    }

    /// Reads the message at a position as it is now, **whatever the filter**. The consumer recognizes the log by it. The
    /// default calls [`read`](Self::read), which is enough for a broker without filters.
    ///
    /// # Errors
    ///
    /// See [`Log`].
    async fn message_at(&self, partition: &str, position: u64) -> Result<Option<Message>> {
        let limit = FetchLimit::new(1, usize::MAX);
        let mut excerpt = self.read(partition, position..position + 1, limit).await?;
        Ok(excerpt.messages.pop().map(|fetched| fetched.message))
    }

    /// Returns whether an earlier [filter](LogProgress::filter) selects the messages with a subject. With `None`, the
    /// default, a checkpoint no longer skips what was finished before a change of the filter.
    fn selects(&self, _filter: &str, _subject: &str) -> Option<bool> {
        None
    }

    /// Says for which database this client acknowledges from now on: a word of at most 32 letters and digits, or `None` if
    /// that is unknown, as at first. The consumer calls this before its first fetch.
    ///
    /// A broker that can store the name with its acknowledgements reports it in [`LogProgress::own_since`] and
    /// [`LogProgress::foreign_until`]. The default implementation does nothing.
    fn work_for(&self, _database: Option<&str>) {}
}

/// How far a subscription is in one partition. Create it with [`new`](Self::new), and then set the other fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogProgress {
    /// The name of the partition, which is the same for all subscriptions, such as `orders/3`.
    pub partition: Arc<str>,
    /// The broker has confirmed the acknowledgements of all messages from [`since`](Self::since) to below this position.
    pub floor: u64,
    /// In this [tenure](Self::tenure), no fetch of any client has returned a message at or above this position. It is the
    /// floor if all deliveries are acknowledged and confirmed.
    pub delivered_until: u64,
    /// The same for the other clients. It is `delivered_until` if they may have had any delivery.
    pub shared_until: u64,
    /// From this position on, only acknowledgements of consumers have moved the floor. So it is where the subscription has
    /// begun, or where an operator or another program has last moved it. The same in all clients.
    ///
    /// `None` if that is unknown. [`tenure`](Self::tenure) must then be the same in all clients.
    pub since: Option<u64>,
    /// No delivery to any client has had a lower position. Set it if you know that without knowing [`since`](Self::since), so that a
    /// new subscription is not asked for the messages before its start. Other clients need not know it.
    pub first_delivery: Option<u64>,
    /// The number of deliveries to all clients since the subscription has begun or was last moved, with redeliveries.
    ///
    /// Set it if [`since`](Self::since) can miss a move. A gap with more messages than that is not processed again.
    pub deliveries: Option<u64>,
    /// The highest [number](Fetched::number) that a delivery to any client has had, or zero before the first, at the same
    /// moment as the positions. `None` if deliveries have no numbers.
    pub last_number: Option<u64>,
    /// From this position on, only clients that [work for](Log::work_for) this client's database have moved the floor. `None`
    /// if the broker does not know that.
    pub own_since: Option<u64>,
    /// Clients that work for another database have moved the floor to this position. Zero if the broker knows of none.
    pub foreign_until: u64,
    /// Changes whenever the floor may have jumped, or the log may have been replaced: for example, with each assignment of
    /// the partition, or when the subscription is created again. Clients that own a partition in turn never have the same.
    pub tenure: String,
    /// Describes which messages the subscription gets. Empty for all.
    pub filter: String,
    /// Whether this client has lost the partition, or is closed.
    pub is_over: bool,
}

impl LogProgress {
    /// Creates the progress of a client that has had nothing from `floor` on, with an unknown start.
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
    /// There are no other messages from the first position that was asked for to below this one. It is above that first
    /// position, and at most the end of those asked for.
    pub end: u64,
    /// How many of these positions the broker has deleted, as far as it knows.
    pub deleted: u64,
}

impl Excerpt {
    /// Creates an excerpt in which nothing is deleted.
    pub const fn new(messages: Vec<Fetched<u64>>, end: u64) -> Self {
        Self {
            messages,
            end,
            deleted: 0,
        }
    }
}
