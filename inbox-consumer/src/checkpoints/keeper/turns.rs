//! [`Turns`]: limits the reads of the log for which no delivery waits, so that the others need not queue behind them.

use tokio::sync::{Semaphore, SemaphorePermit};

/// So many partitions look for their anchors at once. One at a time, hundreds would take minutes.
const SHARES: u32 = 64;

/// How much of the log a partition is going to read.
#[derive(Clone, Copy)]
pub(super) enum Reading {
    /// A few single messages.
    Anchors,
    /// Usually the messages of a second, but up to a whole excerpt.
    Gap,
    /// Whole excerpts.
    Survey,
}

pub(super) struct Turns(Semaphore);

impl Reading {
    const fn shares(self) -> u32 {
        match self {
            Self::Anchors => 1,
            Self::Gap => SHARES / 16,
            Self::Survey => SHARES / 2 + 1,
        }
    }
}

impl Turns {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(SHARES as usize))
    }

    /// Cancel safe. It always returns a turn, because nothing closes the semaphore.
    pub(super) async fn wait(&self, reading: Reading) -> Option<SemaphorePermit<'_>> {
        self.0.acquire_many(reading.shares()).await.ok()
    }

    pub(super) fn if_free(&self, reading: Reading) -> Option<SemaphorePermit<'_>> {
        self.0.try_acquire_many(reading.shares()).ok()
    }
}
