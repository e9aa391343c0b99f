//! What a store remembers about its table of pending messages between calls. None of it affects correctness.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use inbox_core::ConsumerGroup;

#[derive(Default)]
pub(crate) struct Backlog {
    size_class: AtomicU32,
    sweeps: Mutex<HashMap<ConsumerGroup, Sweep>>,
}

impl Backlog {
    /// Returns a number that changes whenever the table grows or shrinks by a factor of 8.
    pub(crate) fn size_class(&self) -> u32 {
        self.size_class.load(Ordering::Relaxed)
    }

    pub(crate) fn set_size(&self, bytes: i64) {
        const SMALL: i64 = 32 * 1024;
        self.size_class.store((bytes / SMALL).max(1).ilog(8), Ordering::Relaxed);
    }

    pub(crate) fn sweep(&self, group: &ConsumerGroup) -> Sweep {
        let sweeps = self.sweeps.lock().unwrap_or_else(PoisonError::into_inner);
        sweeps.get(group).cloned().unwrap_or_default()
    }

    pub(crate) fn swept(&self, group: &ConsumerGroup, next_key: String) {
        let last = Some(Instant::now());
        let mut sweeps = self.sweeps.lock().unwrap_or_else(PoisonError::into_inner);
        sweeps.insert(group.clone(), Sweep { next_key, last });
    }
}

/// The position of the sweep, which visits the ordering keys of a group in a circle to repair their hints.
#[derive(Clone, Default)]
pub(crate) struct Sweep {
    pub(crate) next_key: String,
    last: Option<Instant>,
}

impl Sweep {
    /// Returns whether to sweep although there are due messages.
    pub(crate) fn is_overdue(&self) -> bool {
        self.pause() >= Duration::from_millis(250)
    }

    /// Returns how many keys to visit now: about 2,000 per second, however often the store is asked.
    pub(crate) fn keys(&self) -> i64 {
        i64::try_from(2 * self.pause().as_millis())
            .unwrap_or(i64::MAX)
            .clamp(32, 1_000)
    }

    fn pause(&self) -> Duration {
        self.last.map_or(Duration::MAX, |last| last.elapsed())
    }
}
