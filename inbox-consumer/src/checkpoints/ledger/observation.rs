//! [`PartitionObservation`]: what one round knows of a partition.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use tokio::time::Instant;

use crate::broker::LogProgress;

/// Who gets the deliveries of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartitionKind {
    /// One client at a time, as on Kafka. An ack is this client's if nobody else has had the delivery. A broker that shares a
    /// partition without numbers counts as such, and others have had all its deliveries.
    Owned,
    /// All clients, as on JetStream. The server numbers the deliveries, and the processes pool the numbers that they have had.
    Shared { last_number: u64 },
}

impl PartitionKind {
    pub(crate) const fn of(progress: &LogProgress) -> Self {
        match progress.last_number {
            Some(last_number) => Self::Shared { last_number },
            None => Self::Owned,
        }
    }

    /// Returns the highest number that a delivery has had. `None` is below all numbers.
    pub(super) const fn last_number(self) -> Option<u64> {
        match self {
            Self::Shared { last_number } => Some(last_number),
            Self::Owned => None,
        }
    }
}

/// One look at a partition: at this process's replies first, then at the database, and then at the broker.
pub(crate) struct PartitionObservation<'l> {
    /// By the store's clock.
    pub(crate) now: SystemTime,
    pub(crate) polled_at: Instant,
    /// How often the broker has not answered in time so far.
    pub(crate) broker_timeouts: u64,
    /// Tells this process from the others.
    pub(crate) process_id: u64,
    pub(crate) timeline: &'l str,
    /// This process has never skipped a delivery at or above this position, or passed one to its workers.
    pub(crate) admitted_until: u64,
    /// No delivery at or above this position waits at the gate.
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

    /// Returns the positions from the floor to the [frontier](Self::exclusive_from).
    pub(crate) fn unacked(&self) -> Range<u64> {
        self.progress.floor..self.exclusive_from()
    }

    /// Returns the position from which no worker has had a delivery before this look.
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

/// What an operator or another program has done with a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SubscriptionMove {
    None,
    To(u64),
    ToUnknown,
}
