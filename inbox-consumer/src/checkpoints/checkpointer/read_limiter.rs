//! [`ReadLimiter`]: a weighted semaphore that limits background reads of the broker's log. The limit leaves capacity
//! for urgent reads, which a delivery is waiting for. Urgent reads need no permit.

use tokio::sync::{Semaphore, SemaphorePermit};

/// How many partitions may concurrently check that their log has not been replaced or truncated. Each check takes one
/// permit. Checking hundreds of partitions one at a time would take minutes.
const MAX_PERMITS: u32 = 64;

/// The size of a planned log read. The value is the number of permits that the read takes.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(super) enum ReadKind {
    /// Rereads the [anchors](inbox_core::operators::Anchor), to check that the log is still the one that the checkpoint
    /// describes.
    Anchors = 1,
    /// Reads a [gap](crate::checkpoints::ledger::Ledger::gap). That is usually about one second's worth of messages,
    /// and at most one full batch.
    Gap = MAX_PERMITS / 16,
    /// Reads full batches for a [survey](crate::checkpoints::scan::Survey).
    Survey = MAX_PERMITS / 2 + 1,
}

pub(super) struct ReadLimiter(Semaphore);

impl ReadLimiter {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(MAX_PERMITS as usize))
    }

    /// Waits for the permits that a read of this kind needs. Always returns `Some`, because the semaphore is never
    /// closed. Cancel safe.
    pub(super) async fn acquire(&self, kind: ReadKind) -> Option<SemaphorePermit<'_>> {
        self.0.acquire_many(kind as u32).await.ok()
    }

    pub(super) fn try_acquire(&self, kind: ReadKind) -> Option<SemaphorePermit<'_>> {
        self.0.try_acquire_many(kind as u32).ok()
    }
}
