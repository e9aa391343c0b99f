//! [`Bounds`]: where the search for due messages begins while a backup or a report holds a snapshot. No I/O.
//!
//! The server then keeps the index entries of deleted rows, and a search from the start passes them again each time. If that
//! has become slow, searches begin at the first due message that the last one has found.
//!
//! A late commit can put a message before that. So a search from the start follows every few seconds. Bounds only decide when a
//! message is found. Its key's queue is always read from the start, so the order does not depend on them.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, PendingState};
use parking_lot::Mutex;

use super::row::Entry;

/// A search from the start is slow if it takes this much longer than a round trip.
const SLOW_DELAY: Duration = Duration::from_millis(3);

/// So many in a row must be slow, because a busy machine delays single ones too.
const SLOW_SEARCHES: usize = 8;

/// Searches from the start get one part in so many of the time, but are at most `MAX_INTERVAL` apart.
const INTERVAL_PER_DELAY: u32 = 30;
const MAX_INTERVAL: Duration = Duration::from_secs(4);

/// Most transactions commit within this many microseconds after their enqueue.
const COMMIT_MARGIN: i64 = 1_000_000;

/// The earliest due times, in microseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) running: i64,
    pub(crate) waiting: i64,
}

impl Bounds {
    /// Returns the bounds after a search that has found the first `due` message of each state at the time `now`.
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
    /// How much longer than a round trip the last searches from the start have taken.
    delays: VecDeque<Duration>,
    /// With the time of the next search from the start.
    bounds: Option<(Bounds, Instant)>,
}

impl BoundsTracker {
    /// Returns `None` if the next search begins at the start.
    pub(crate) fn bounds(&self, group: &ConsumerGroup, now: Instant) -> Option<Bounds> {
        let (bounds, until) = self.0.lock().get(group)?.bounds?;
        (now < until).then_some(bounds)
    }

    /// Notes the result of a search within the bounds.
    pub(crate) fn advance(&self, group: &ConsumerGroup, found: Bounds) {
        if let Some((bounds, _)) = self.0.lock().get_mut(group).and_then(|group| group.bounds.as_mut()) {
            *bounds = found;
        }
    }

    /// Notes the result of a search from the start, and how much longer than a round trip it has taken.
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
