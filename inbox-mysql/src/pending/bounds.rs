//! Chooses where the search for due messages starts while a backup or report holds a long-lived snapshot. Does no I/O.
//!
//! While a snapshot is open, InnoDB cannot purge the index entries of deleted rows, so every *full search* (one from
//! the start of the index) has to skip them again. Once that becomes slow, searches start at a lower bound: the first
//! due message that the previous search found.
//!
//! A transaction that commits late can insert a message before the bound, so we still run a full search every few
//! seconds. Bounds only affect when a message is found, never the order, because an ordering key's queue is always read
//! from the start.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, PendingState};
use parking_lot::Mutex;

use super::row::Entry;

/// A search from the start of the index counts as slow if it takes at least this much longer than a round trip.
const SLOW_DELAY: Duration = Duration::from_millis(3);

/// The number of consecutive slow searches after which we start using bounds. One is not enough, because a busy machine
/// also causes occasional slow searches.
const SLOW_SEARCHES: usize = 8;

/// While bounds are in use, the interval between full index searches is this multiple of the last one's delay, up to
/// `MAX_INTERVAL`. This limits the share of time spent on them.
const INTERVAL_PER_DELAY: u32 = 30;
const MAX_INTERVAL: Duration = Duration::from_secs(4);

/// How far a bound must stay behind the current time, in microseconds. Most transactions commit within this long after
/// enqueuing a message, so their messages do not land before the bound.
const COMMIT_MARGIN: i64 = 1_000_000;

/// The due time at which a search starts for each message state, in microseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) running: i64,
    pub(crate) waiting: i64,
}

impl Bounds {
    /// Computes the next bounds from a search that ran at `now`. `due` holds the first due message that the search
    /// found in each state.
    pub(crate) fn after(due: &[Entry], now: i64) -> Self {
        let first = |state| {
            let firsts = due.iter().filter(|entry| entry.state == state && !entry.is_behind);
            firsts
                .map(|entry| entry.cursor.available_at)
                .fold(now - COMMIT_MARGIN, i64::min)
        };
        Self {
            running: first(PendingState::Running),
            waiting: first(PendingState::Waiting),
        }
    }
}

#[derive(Default)]
pub(crate) struct BoundsTracker(Mutex<HashMap<ConsumerGroup, GroupState>>);

#[derive(Default)]
struct GroupState {
    /// How much longer than a round trip each recent full search took, newest first.
    delays: VecDeque<Duration>,
    /// The current bounds, and the time at which they expire and the next full search is due.
    bounds: Option<(Bounds, Instant)>,
}

impl BoundsTracker {
    /// Returns the bounds for the group's next search, or `None` if it must search from the start of the index.
    pub(crate) fn bounds(&self, group: &ConsumerGroup, now: Instant) -> Option<Bounds> {
        let (bounds, until) = self.0.lock().get(group)?.bounds?;
        (now < until).then_some(bounds)
    }

    /// Updates the group's bounds with the result of a bounded search.
    pub(crate) fn advance(&self, group: &ConsumerGroup, found: Bounds) {
        if let Some((bounds, _)) = self.0.lock().get_mut(group).and_then(|group| group.bounds.as_mut()) {
            *bounds = found;
        }
    }

    /// Records the result of a full search, which took `delay` longer than a round trip. Enables bounds if enough
    /// consecutive searches were slow, and disables them otherwise.
    pub(crate) fn restart(&self, group: &ConsumerGroup, found: Bounds, delay: Duration, now: Instant) {
        let mut groups = self.0.lock();
        let GroupState { delays, bounds } = groups.entry(group.clone()).or_default();
        delays.push_front(delay);
        delays.truncate(SLOW_SEARCHES);
        let is_slow = delays.len() == SLOW_SEARCHES && delays.iter().all(|delay| *delay >= SLOW_DELAY);
        *bounds = is_slow.then(|| (found, now + MAX_INTERVAL.min(delay * INTERVAL_PER_DELAY)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_need_several_slow_searches_and_last_a_few_seconds_at_most() {
        let tracker = BoundsTracker::default();
        let group = ConsumerGroup::new("billing").unwrap();
        let found = Bounds::after(&[], 5 * COMMIT_MARGIN);
        let now = Instant::now();
        for _ in 0..SLOW_SEARCHES {
            assert_eq!(tracker.bounds(&group, now), None);
            tracker.restart(&group, found, Duration::from_secs(1), now);
        }
        assert_eq!(tracker.bounds(&group, now), Some(found));
        assert_eq!(tracker.bounds(&group, now + MAX_INTERVAL), None);
        tracker.restart(&group, found, Duration::ZERO, now);
        assert_eq!(tracker.bounds(&group, now), None);
    }
}
