//! [`Opened`] recognizes a checkpoint that we have opened, but that no regular update would close.

use inbox_core::Checkpoint;

use crate::broker::LogProgress;

/// The [tenure](LogProgress::tenure) in which we last opened the partition's checkpoint.
pub(super) enum Opened {
    Never,
    /// The write has not returned. A shutdown can cancel the write after it has committed.
    PossiblyIn(String),
    In(String),
}

impl Opened {
    /// Forgets our write once another owner has the checkpoint, because a restore could bring our version back.
    pub(super) fn observe(&mut self, row: &Checkpoint) {
        if matches!(self, Self::In(tenure) if *tenure != row.tenure) {
            *self = Self::Never;
        }
    }

    /// Returns whether `row` is open because of our write, and we have no window that would close it: either we never
    /// saw the write succeed, or a rebalance has since assigned the partition to us again.
    pub(super) fn is_left_open(&self, row: &Checkpoint, progress: &LogProgress) -> bool {
        row.is_open
            && match self {
                Self::Never => false,
                Self::PossiblyIn(tenure) => row.tenure == *tenure,
                Self::In(tenure) => row.tenure == *tenure && progress.tenure != *tenure,
            }
    }
}
