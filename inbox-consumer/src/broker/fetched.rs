//! [`Fetched`], one delivery of a message, and related types.

use std::sync::Arc;

use inbox_core::{Error, Message};

#[cfg(doc)]
use super::{Broker, Log, LogProgress};
use crate::broker::aliases::Aliases;

/// One delivery of a message. Create it with [`new`](Self::new), and then set the other fields.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Fetched<R> {
    /// The message.
    pub message: Message,
    /// Identifies the delivery when it is acknowledged.
    pub receipt: R,
    /// The number of deliveries so far, including this one. 1 if the broker does not count them.
    pub deliveries: u32,
    /// Why the message cannot be processed, such as a missing id. If set, the message becomes a dead letter. For a
    /// message without an id, derive [`id`](Message::id) from its position at the broker.
    pub invalid: Option<Error>,
    /// Whether the message may have crashed a process. The consumer moves such a message to the store, and counts its
    /// attempts there.
    ///
    /// A broker that does not count deliveries should set this on every message that may have been unacknowledged
    /// during a crash.
    pub is_suspect: bool,
    /// Whether the broker delivered this message out of [order](Broker::keep_order). The consumer then logs a warning
    /// and counts it.
    pub is_out_of_order: bool,
    /// Whether the broker wrote this message for its own bookkeeping, like a JetStream delete marker. The consumer acks
    /// it without running a handler or writing a record, so [`Log::read`] must omit it.
    ///
    /// A broker could ack such a message itself, but checkpoints would then miss its [number](Self::number).
    pub is_control: bool,
    /// The message's partition and position in the broker's [log](Broker::log). Set it only for partitions that your
    /// [`Log::progress`] returns.
    pub position: Option<LogPosition>,
    /// The delivery's sequence number. Set it if several clients share the partition, and the broker numbers deliveries
    /// 1, 2, 3 and so on across all clients.
    ///
    /// Consumers that use the same database pool the numbers that they have received. If no number is missing, they
    /// know that no outside client has received and acked a message. Without the numbers, they must read the log and
    /// look up the messages in the database, which is slower.
    pub number: Option<u64>,
    pub(crate) aliases: Aliases,
    /// Whether the id source found no id. A broker can still accept the message, as Kafka does with tombstones.
    pub(crate) lacks_id: bool,
    /// Whether the application has configured `OrderedIds::switching_at`, the first of the two deployments that migrate
    /// a group to sortable ids. Always `false` if the message's id has no number to sort by.
    pub(crate) is_switching: bool,
}

impl<R> Fetched<R> {
    /// Creates the first delivery of a message.
    pub const fn new(message: Message, receipt: R) -> Self {
        Self {
            message,
            receipt,
            deliveries: 1,
            invalid: None,
            is_suspect: false,
            is_out_of_order: false,
            is_control: false,
            position: None,
            number: None,
            aliases: Aliases::NONE,
            lacks_id: false,
            is_switching: false,
        }
    }

    pub(super) fn map_receipt<T>(self, map: impl FnOnce(R) -> T) -> Fetched<T> {
        Fetched {
            receipt: map(self.receipt),
            message: self.message,
            deliveries: self.deliveries,
            invalid: self.invalid,
            is_suspect: self.is_suspect,
            is_out_of_order: self.is_out_of_order,
            is_control: self.is_control,
            position: self.position,
            number: self.number,
            aliases: self.aliases,
            lacks_id: self.lacks_id,
            is_switching: self.is_switching,
        }
    }
}

/// Where a delivery is in a [`Log`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogPosition {
    /// The [name](LogProgress::partition) of the partition.
    pub partition: Arc<str>,
    /// The message's position in the partition.
    pub position: u64,
}

/// How much one [fetch](Broker::fetch_within) may return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FetchLimit {
    /// The maximum number of messages.
    pub messages: usize,
    /// The maximum total size of payloads and headers. The first message of a fetch may exceed this limit, so that an
    /// oversized message does not block those behind it.
    pub bytes: usize,
    /// How many deliveries the consumer works on at once: a [batch](crate::Consumer::batch) for each
    /// [worker](crate::Consumer::concurrency), plus its [prefetch](crate::Consumer::prefetch). The value is the same in
    /// every fetch of a run.
    ///
    /// A broker that pushes messages can derive its limit on unacknowledged deliveries from this number, and leave the
    /// other messages to other instances. Add a margin for acks in transit, and for deliveries that wait after a nack
    /// or a conflict.
    ///
    /// `None` if the number is unknown, or if the consumer routinely keeps more deliveries unacknowledged while it
    /// fetches others. That happens with ordering keys, with any rate limit, with a route's concurrency limit, and on a
    /// store without [`Pending`](inbox_core::Pending).
    pub capacity: Option<usize>,
}

impl FetchLimit {
    /// Creates a limit with an unknown [`capacity`](Self::capacity).
    pub const fn new(messages: usize, bytes: usize) -> Self {
        Self {
            messages,
            bytes,
            capacity: None,
        }
    }
}
