//! [`Fetched`]: one delivery of a message, and the other types of a fetch.

use std::sync::Arc;

use inbox_core::{Error, Message};

#[cfg(doc)]
use super::{Broker, Log, LogProgress};
use crate::broker::aliases::Aliases;

/// One delivery of a message. Create it with [`new`](Self::new), and then set the other fields.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Fetched<R> {
    /// The message.
    pub message: Message,
    /// Identifies the delivery when it is acknowledged.
    pub receipt: R,
    /// The number of deliveries so far, including this one. 1 if the broker does not count them.
    pub deliveries: u32,
    /// The reason why the message cannot be processed, such as a missing id. The message then becomes a dead letter. If
    /// it has no id, derive its [`id`](Message::id) from its position at the broker.
    pub invalid: Option<Error>,
    /// Whether the message may have crashed a process. For brokers that do not count deliveries: the store then takes the
    /// message over and counts its attempts.
    pub is_suspect: bool,
    /// Whether the broker could not [keep the order](Broker::keep_order) at this message. The consumer reports that.
    pub is_out_of_order: bool,
    /// Where the message is in the broker's [log](Broker::log). `None` unless [`Log::progress`] reports its partition.
    pub position: Option<LogPosition>,
    /// The number of this delivery, if several clients share its partition, and the broker numbers all deliveries to them
    /// from 1 without a gap. Consumers pool their numbers, to know that no other client has acknowledged a message. Without
    /// numbers, they have to read the log wherever they have acknowledged nothing.
    pub number: Option<u64>,
    pub(crate) aliases: Aliases,
    /// Whether its id is from the first deployment of a switch to ordered ids.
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
            position: None,
            number: None,
            aliases: Aliases::NONE,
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
            position: self.position,
            number: self.number,
            aliases: self.aliases,
            is_switching: self.is_switching,
        }
    }
}

/// Where a delivery is in a [`Log`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogPosition {
    /// The [name](LogProgress::partition) of its partition.
    pub partition: Arc<str>,
    /// Its position there.
    pub position: u64,
}

/// How much one [fetch](Broker::fetch_within) may return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FetchLimit {
    /// The maximum number of messages.
    pub messages: usize,
    /// The maximum size of their payloads and headers. The first message may be larger, so that it does not block the
    /// others.
    pub bytes: usize,
}

impl FetchLimit {
    /// Creates a limit.
    pub const fn new(messages: usize, bytes: usize) -> Self {
        Self { messages, bytes }
    }
}
