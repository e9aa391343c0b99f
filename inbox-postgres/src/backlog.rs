//! What a store remembers about its table of pending messages between calls. None of it affects correctness.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use inbox_core::ConsumerGroup;

#[derive(Default)]
pub(crate) struct Backlog {
    size_class: AtomicU32,
    groups: Mutex<HashMap<ConsumerGroup, Group>>,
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

    /// Returns whether the last takes have found nothing.
    pub(crate) fn is_idle(&self, group: &ConsumerGroup) -> bool {
        self.with(group, |group| group.empty_takes >= 2)
    }

    pub(crate) fn count_take(&self, group: &ConsumerGroup, messages: usize) {
        self.with(group, |group| {
            group.empty_takes = if messages == 0 {
                group.empty_takes.saturating_add(1)
            } else {
                0
            };
        });
    }

    /// Returns whether a take in bulk is likely to work. Those do not sweep, so this only lasts until the next sweep.
    pub(crate) fn expects_bulk(&self, group: &ConsumerGroup) -> bool {
        self.with(group, |group| {
            group.bulk_since.is_some_and(|start| start.elapsed() < Sweep::PAUSE)
        })
    }

    pub(crate) fn set_bulk(&self, group: &ConsumerGroup, is_bulk: bool) {
        self.with(group, |group| group.bulk_since = is_bulk.then(Instant::now));
    }

    /// Returns the key to start with, if it is time for a sweep.
    pub(crate) fn start_sweep(&self, group: &ConsumerGroup) -> Option<String> {
        self.with(group, |Group { sweep, .. }| {
            if sweep.rests_since.is_some_and(|start| start.elapsed() < Sweep::PAUSE) {
                return None;
            }
            sweep.rests_since = Some(Instant::now());
            Some(sweep.next_key.clone())
        })
    }

    /// A sweep that has repaired something continues with the next take.
    pub(crate) fn end_sweep(&self, group: &ConsumerGroup, next_key: String, has_repaired: bool) {
        let rests_since = (!has_repaired).then(Instant::now);
        self.with(group, |group| group.sweep = Sweep { next_key, rests_since });
    }

    fn with<T>(&self, group: &ConsumerGroup, action: impl FnOnce(&mut Group) -> T) -> T {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        action(groups.entry(group.clone()).or_default())
    }
}

#[derive(Default)]
struct Group {
    /// How many takes in a row have found nothing.
    empty_takes: u8,
    bulk_since: Option<Instant>,
    sweep: Sweep,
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
