//! [`EffectTracker`]: the evidence that a store works, and that a message which keeps failing is itself at fault.
//!
//! An error code cannot say that, because a handler can cause those of a full disk, a lock and a lost connection. Neither can a
//! probe, a duplicate or an ignored message, because they only write to the inbox's own tables.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// For this long, an effect shows that the store works.
const RECENT_WINDOW: Duration = Duration::from_secs(5);

/// When the latest transaction began in which this process has committed an effect.
#[derive(Default)]
pub(crate) struct EffectTracker(Mutex<Option<Instant>>);

/// What was known when a transaction began. An effect that commits later may owe that to the end of the fault.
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

    /// The time at which the transaction `started_at` counts, because a fault may have come between its writes and its commit.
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
