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

    /// Returns the key to start with, if it is time for a sweep.
    pub(crate) fn start_sweep(&self, group: &ConsumerGroup) -> Option<String> {
        let mut sweeps = self.sweeps.lock().unwrap_or_else(PoisonError::into_inner);
        let sweep = sweeps.entry(group.clone()).or_default();
        if sweep.rests_since.is_some_and(|start| start.elapsed() < Sweep::PAUSE) {
            return None;
        }
        sweep.rests_since = Some(Instant::now());
        Some(sweep.next_key.clone())
    }

    /// A sweep that has repaired something continues with the next take.
    pub(crate) fn end_sweep(&self, group: &ConsumerGroup, next_key: String, has_repaired: bool) {
        let rests_since = (!has_repaired).then(Instant::now);
        let mut sweeps = self.sweeps.lock().unwrap_or_else(PoisonError::into_inner);
        sweeps.insert(group.clone(), Sweep { next_key, rests_since });
    }
}

/// The position of the sweep, which visits the ordering keys of a group in a circle to repair the hints of older versions.
#[derive(Default)]
struct Sweep {
    next_key: String,
    rests_since: Option<Instant>,
}

impl Sweep {
    const PAUSE: Duration = Duration::from_secs(1);
}
