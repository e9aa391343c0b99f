//! [`ReadLimiter`]: limits the reads of the log for which no delivery waits, so that the others need not queue behind them.

use tokio::sync::{Semaphore, SemaphorePermit};

/// So many partitions look for their anchors at once. One at a time, hundreds would take minutes.
const MAX_PERMITS: u32 = 64;

/// How much of the log a partition is going to read.
#[derive(Clone, Copy)]
pub(super) enum ReadKind {
    /// A few single messages.
    Anchors,
    /// Usually the messages of a second, but up to a whole excerpt.
    Gap,
    /// Whole excerpts.
    Survey,
}

pub(super) struct ReadLimiter(Semaphore);

impl ReadKind {
    const fn permits(self) -> u32 {
        match self {
            Self::Anchors => 1,
            Self::Gap => MAX_PERMITS / 16,
            Self::Survey => MAX_PERMITS / 2 + 1,
        }
    }
}

impl ReadLimiter {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(MAX_PERMITS as usize))
    }

    /// Cancel safe. It always returns a turn, because nothing closes the semaphore.
    pub(super) async fn acquire(&self, kind: ReadKind) -> Option<SemaphorePermit<'_>> {
        self.0.acquire_many(kind.permits()).await.ok()
    }

    pub(super) fn try_acquire(&self, kind: ReadKind) -> Option<SemaphorePermit<'_>> {
        self.0.try_acquire_many(kind.permits()).ok()
    }
}
