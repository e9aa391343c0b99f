//! [`EffectTracker`]: tracks when a handler's writes last committed.
//!
//! When a message keeps failing, we need to know whether the store or the message is at fault. The error code does not
//! tell us, because a handler can itself cause a full disk, a lock timeout or a lost connection. But if another handler
//! has just committed, the store works, so the message is probably at fault.
//!
//! Only handlers count as evidence. Health checks, duplicates and ignored messages write only to the inbox's own
//! tables, which can work while the application's tables do not.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// For this long after a handler commits its writes, we assume that the store works.
const RECENT_WINDOW: Duration = Duration::from_secs(5);

/// The start time of the latest transaction in which this process committed a handler's effects.
#[derive(Default)]
pub(crate) struct EffectTracker(Mutex<Option<Instant>>);

/// When a handler had last committed, as of the start of a transaction.
///
/// If the transaction fails, we use this to judge whether the store was working. Later commits would prove nothing,
/// because the store may have recovered in between.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EffectSnapshot {
    pub(crate) taken_at: Instant,
    last_effect: Option<Instant>,
}

impl EffectTracker {
    pub(crate) fn snapshot(&self) -> EffectSnapshot {
        EffectSnapshot {
            taken_at: Instant::now(),
            last_effect: *self.0.lock(),
        }
    }

    /// Records that a handler's writes committed, in a transaction that began at `started_at`.
    ///
    /// We keep the start time, not the commit time. The store may have stopped accepting writes after the handler's
    /// last write, and still have let the commit through.
    pub(crate) fn record_commit(&self, started_at: Instant) {
        let mut last = self.0.lock();
        *last = Some(started_at).max(*last);
    }
}

impl EffectSnapshot {
    pub(crate) fn has_effect_after(self, time: Instant) -> bool {
        self.last_effect.is_some_and(|effect| effect > time)
    }

    pub(crate) fn has_recent_effect(self) -> bool {
        self.last_effect
            .is_some_and(|effect| self.taken_at < effect + RECENT_WINDOW)
    }
}
