//! [`PartitionObservation`]: what one poll of the database and the broker found for one partition.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use tokio::time::Instant;

use crate::broker::LogProgress;

/// How the broker distributes a partition's deliveries among clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartitionKind {
    /// One client at a time owns the partition, as on Kafka.
    ///
    /// Also the fallback for any other broker that does not number its deliveries.
    Owned,
    /// All clients read the partition at once, as on JetStream, and the broker numbers its deliveries 1, 2, 3 and so
    /// on. `last_number` is the highest number so far.
    ///
    /// If this database's consumers have received every number between them, we know that no consumer of another
    /// database took a message.
    Shared { last_number: u64 },
}

impl PartitionKind {
    pub(crate) const fn of(progress: &LogProgress) -> Self {
        match progress.last_number {
            Some(last_number) => Self::Shared { last_number },
            // If clients share a partition without delivery numbers, `Owned` is still safe. We take an ack for our own
            // only if no other client has received the message, and such a broker reports that other clients may have
            // received every message.
            None => Self::Owned,
        }
    }

    /// Returns the highest delivery sequence number so far, or `None` if the broker does not number deliveries. Callers
    /// rely on `None` comparing less than any number.
    pub(super) const fn last_number(self) -> Option<u64> {
        match self {
            Self::Shared { last_number } => Some(last_number),
            Self::Owned => None,
        }
    }
}

/// What one poll found for one partition. A poll first collects this process's acks and nacks, then reads the database,
/// and then asks the broker for the subscription's progress.
pub(crate) struct PartitionObservation<'l> {
    /// When the database was read, by the store's clock.
    pub(crate) now: SystemTime,
    pub(crate) polled_at: Instant,
    /// How many of our requests for the subscription's progress have failed or been slow so far. If this count rises
    /// between two polls, the broker may have crashed and restarted in between.
    pub(crate) broker_timeouts: u64,
    /// A random id that distinguishes this process from others that share the partition.
    pub(crate) process_id: u64,
    pub(crate) timeline: &'l str,
    /// One past the highest position that this process has skipped or handed to its workers.
    pub(crate) admitted_until: u64,
    /// One past the highest position among the deliveries that are waiting for this checkpoint update before they can
    /// be processed or skipped. Zero if none is waiting.
    pub(crate) held_until: u64,
    pub(crate) kind: PartitionKind,
    pub(crate) progress: &'l LogProgress,
}

impl PartitionObservation<'_> {
    /// Returns an exclusive upper bound on the positions that the broker has delivered to other clients.
    pub(super) const fn other_clients_until(&self) -> u64 {
        self.progress.shared_until
    }

    /// Returns the position from which only this process may have received messages. It is never below the
    /// [floor](LogProgress::floor).
    ///
    /// For example, if the floor is 100 and another client has received messages up to 109, the result is 110. That
    /// client may still commit and ack 100 to 109 without our seeing it.
    pub(crate) fn exclusive_from(&self) -> u64 {
        self.progress.floor.max(self.other_clients_until())
    }

    /// Returns the positions that other clients may have received but not yet acked. The range starts at the
    /// [floor](LogProgress::floor).
    pub(crate) fn unacked(&self) -> Range<u64> {
        self.progress.floor..self.exclusive_from()
    }

    /// Returns an upper bound (exclusive) on the positions that a worker of any process had received before this poll.
    ///
    /// Deliveries that this process is still holding back do not count, because they cannot have been committed yet.
    pub(crate) fn dispatched_until(&self) -> u64 {
        self.exclusive_from()
            .max(self.admitted_until.min(self.progress.delivered_until))
    }

    /// Returns whether and where the subscription was repositioned, as by an offset reset, since the checkpoint was
    /// written.
    pub(super) fn move_since(&self, checkpoint: &Checkpoint) -> SubscriptionMove {
        match self.progress.since {
            Some(since) if checkpoint.since != Some(since) => SubscriptionMove::To(since),
            None if checkpoint.since.is_some() || checkpoint.tenure != self.progress.tenure => {
                SubscriptionMove::ToUnknown
            }
            Some(_) | None => SubscriptionMove::None,
        }
    }

    pub(crate) fn has_moved(&self, checkpoint: &Checkpoint) -> bool {
        self.move_since(checkpoint) != SubscriptionMove::None
    }

    /// Returns whether the broker may be delivering messages again that the checkpoint has passed.
    pub(super) fn may_be_rewound(&self, checkpoint: &Checkpoint) -> bool {
        self.has_moved(checkpoint) || self.progress.floor < checkpoint.next
    }

    /// Returns whether the last consumer stopped cleanly, and nobody has moved the subscription since. A consumer
    /// writes the checkpoint before it processes a message, so later deliveries alone are no sign of a commit.
    pub(super) fn follows_clean_stop(&self, checkpoint: &Checkpoint) -> bool {
        !checkpoint.is_open && !checkpoint.is_released && !self.may_be_rewound(checkpoint)
    }
}

/// Whether, and to which position, an operator or another program has moved the subscription, as in an offset reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SubscriptionMove {
    None,
    To(u64),
    ToUnknown,
}
