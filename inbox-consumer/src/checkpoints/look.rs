//! [`Look`]: what one round knows of a partition.

use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use crate::broker::LogProgress;

/// One look at a partition: at the database first, then at this process's deliveries, and then at the broker.
pub(super) struct Look<'l> {
    pub(super) now: SystemTime,
    pub(super) timeline: &'l str,
    /// This process has never passed a delivery at or above this position to its workers.
    pub(super) passed_until: u64,
    /// The highest that it has passed in this series of looks.
    pub(super) passed: Option<Anchor>,
    /// No delivery at or above this position waits at the gate.
    pub(super) asked_until: u64,
    pub(super) progress: &'l LogProgress,
}

impl Look<'_> {
    /// Returns the position from which only this process may have had deliveries.
    pub(super) fn frontier(&self) -> u64 {
        self.progress.floor.max(self.progress.shared_until)
    }

    /// Returns the position from which no worker has had a delivery before this look.
    pub(super) fn reach(&self) -> u64 {
        self.frontier()
            .max(self.passed_until.min(self.progress.delivered_until))
    }

    /// Returns whether somebody has moved the subscription since the checkpoint was written.
    pub(super) fn has_moved(&self, checkpoint: &Checkpoint) -> bool {
        match self.progress.since {
            Some(_) => checkpoint.since != self.progress.since,
            None => checkpoint.since.is_some() || checkpoint.tenure != self.progress.tenure,
        }
    }

    /// Creates a checkpoint that says nothing about earlier deliveries.
    pub(super) fn first_checkpoint(&self, subscription: &str) -> Checkpoint {
        let progress = self.progress;
        let mut checkpoint = Checkpoint::new(subscription, &*progress.partition, self.reach(), self.now);
        // No consumer has left it open.
        checkpoint.is_open = false;
        checkpoint.since = progress.since;
        checkpoint.tenure.clone_from(&progress.tenure);
        checkpoint.filter.clone_from(&progress.filter);
        checkpoint
    }
}
