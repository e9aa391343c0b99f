//! [`Look`]: what one round knows of a partition.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use tokio::time::Instant;

use crate::broker::LogProgress;

/// Who gets the deliveries of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// One client at a time, as on Kafka. An ack is this client's if nobody else has had the delivery. A broker that shares a
    /// partition without numbers counts as such, and others have had all its deliveries.
    Owned,
    /// All clients, as on JetStream. The server numbers the deliveries, and the processes pool the numbers that they have had.
    Shared { last_number: u64 },
}

impl Kind {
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
pub(crate) struct Look<'l> {
    /// By the store's clock.
    pub(crate) now: SystemTime,
    pub(crate) ended_at: Instant,
    /// How often the broker has not answered in time so far.
    pub(crate) silences: u64,
    /// Tells this process from the others.
    pub(crate) process: u64,
    pub(crate) timeline: &'l str,
    /// This process has never skipped a delivery at or above this position, or passed one to its workers.
    pub(crate) passed_until: u64,
    /// No delivery at or above this position waits at the gate.
    pub(crate) asked_until: u64,
    pub(crate) kind: Kind,
    pub(crate) progress: &'l LogProgress,
}

impl Look<'_> {
    /// Returns the position from which no other client has had a delivery.
    pub(super) const fn others_until(&self) -> u64 {
        self.progress.shared_until
    }

    /// Returns the position from which only this process may have had deliveries.
    pub(crate) fn frontier(&self) -> u64 {
        self.progress.floor.max(self.others_until())
    }

    /// Returns the positions from the floor to the [frontier](Self::frontier).
    pub(crate) fn unacked(&self) -> Range<u64> {
        self.progress.floor..self.frontier()
    }

    /// Returns the position from which no worker has had a delivery before this look.
    pub(crate) fn reach(&self) -> u64 {
        self.frontier()
            .max(self.passed_until.min(self.progress.delivered_until))
    }

    /// Returns how the subscription was moved since the checkpoint was written.
    pub(super) fn move_since(&self, checkpoint: &Checkpoint) -> Move {
        match self.progress.since {
            Some(since) if checkpoint.since != Some(since) => Move::To(since),
            None if checkpoint.since.is_some() || checkpoint.tenure != self.progress.tenure => Move::Somewhere,
            Some(_) | None => Move::None,
        }
    }

    pub(crate) fn has_moved(&self, checkpoint: &Checkpoint) -> bool {
        self.move_since(checkpoint) != Move::None
    }
}

/// What an operator or another program has done with a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Move {
    None,
    To(u64),
    Somewhere,
}
