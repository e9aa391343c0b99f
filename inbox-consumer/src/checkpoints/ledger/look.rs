//! [`Look`]: what one round knows of a partition.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use tokio::time::Instant;

use crate::broker::LogProgress;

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
    /// This process has never passed a delivery at or above this position to its workers.
    pub(crate) passed_until: u64,
    /// No delivery at or above this position waits at the gate.
    pub(crate) asked_until: u64,
    pub(crate) progress: &'l LogProgress,
}

impl Look<'_> {
    /// Returns the position from which only this process may have had deliveries.
    pub(crate) fn frontier(&self) -> u64 {
        self.progress.floor.max(self.progress.shared_until)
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

    /// Returns whether somebody has moved the subscription since the checkpoint was written.
    pub(crate) fn has_moved(&self, checkpoint: &Checkpoint) -> bool {
        match self.progress.since {
            Some(_) => checkpoint.since != self.progress.since,
            None => checkpoint.since.is_some() || checkpoint.tenure != self.progress.tenure,
        }
    }
}
