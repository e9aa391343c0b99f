//! [`PartitionObservation`]: the result of one poll, for one partition.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use tokio::time::Instant;

use crate::broker::LogProgress;

/// How the broker distributes a partition's deliveries among clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartitionKind {
    /// One client at a time owns the partition, as on Kafka. An ack is ours if no other client has received the
    /// message. A broker that shares a partition without numbering its deliveries also falls in this category, and
    /// reports that other clients may have received every message.
    Owned,
    /// All clients share the partition, as on JetStream. The server numbers its deliveries, and our processes merge the
    /// numbers that they received to prove that no other database's consumer got one.
    Shared { last_number: u64 },
}

impl PartitionKind {
    pub(crate) const fn of(progress: &LogProgress) -> Self {
        match progress.last_number {
            Some(last_number) => Self::Shared { last_number },
            None => Self::Owned,
        }
    }

    /// Returns the highest delivery number so far, or `None` if the broker does not number deliveries. Callers rely on
    /// `None` comparing less than any number.
    pub(super) const fn last_number(self) -> Option<u64> {
        match self {
            Self::Shared { last_number } => Some(last_number),
            Self::Owned => None,
        }
    }
}

/// The state of one partition at one poll. We collect this process's acks and nacks first, then read the database, and
/// then ask the broker for its progress.
pub(crate) struct PartitionObservation<'l> {
    /// When the database was read, by the store's clock.
    pub(crate) now: SystemTime,
    pub(crate) polled_at: Instant,
    /// The number of progress requests so far that failed, or were slow enough to hide a broker restart.
    pub(crate) broker_timeouts: u64,
    /// A random id that distinguishes this process from others that share the partition.
    pub(crate) process_id: u64,
    pub(crate) timeline: &'l str,
    /// One past the highest position that this process has skipped or handed to its workers.
    pub(crate) admitted_until: u64,
    /// One past the highest position that the gate is holding for this update, or zero if there is none.
    pub(crate) held_until: u64,
    pub(crate) kind: PartitionKind,
    pub(crate) progress: &'l LogProgress,
}

impl PartitionObservation<'_> {
    /// Returns the position from which no other client has had a delivery.
    pub(super) const fn other_clients_until(&self) -> u64 {
        self.progress.shared_until
    }

    /// Returns the position from which only this process may have had deliveries.
    pub(crate) fn exclusive_from(&self) -> u64 {
        self.progress.floor.max(self.other_clients_until())
    }

    /// Returns the positions from the ack floor up to [`exclusive_from`](Self::exclusive_from), which other clients may
    /// have received but not yet acked.
    pub(crate) fn unacked(&self) -> Range<u64> {
        self.progress.floor..self.exclusive_from()
    }

    /// Returns an upper bound (exclusive) on the positions that a worker of any process had received before this poll.
    pub(crate) fn dispatched_until(&self) -> u64 {
        self.exclusive_from()
            .max(self.admitted_until.min(self.progress.delivered_until))
    }

    /// Returns how the subscription was moved since the checkpoint was written.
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
}

/// Whether, and to which position, an operator or another program has moved the subscription, as in an offset reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SubscriptionMove {
    None,
    To(u64),
    ToUnknown,
}
