//! [`EffectTracker`]: tracks when a handler's effects last committed. A recent commit shows that the store works, and
//! that a message that keeps failing is itself at fault.
//!
//! Error codes cannot show that, because a handler can itself cause a full disk, a lock timeout or a lost connection.
//! Neither can probes, duplicates or ignored messages, which write only to the inbox's own tables.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// For this long, a committed effect counts as evidence that the store works.
const RECENT_WINDOW: Duration = Duration::from_secs(5);

/// The start time of the latest transaction in which this process committed a handler's effects.
#[derive(Default)]
pub(crate) struct EffectTracker(Mutex<Option<Instant>>);

/// The state of the [`EffectTracker`] when a transaction began. Later commits do not count against that transaction,
/// because they may have succeeded only after the fault had cleared.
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

    /// Records a commit of a handler's effects. We use the transaction's start time, because a fault may have begun
    /// between its writes and its commit.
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
