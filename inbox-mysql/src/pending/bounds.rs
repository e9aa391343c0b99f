//! Chooses where the search for due messages starts while a backup or report holds a long-lived snapshot. Does no I/O.
//!
//! While a snapshot is open, InnoDB cannot purge the index entries of deleted rows, so every *full search* (one from
//! the start of the index) has to skip them again. Once that becomes slow, searches start at a lower bound: the first
//! due message that the previous search found in the same lane.
//!
//! A transaction that commits late can insert a message before the bound, so we still run a full search every few
//! seconds. Bounds only affect when a message is found, never the order, because an ordering key's queue is always read
//! from the start.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, PendingState};
use parking_lot::Mutex;

use super::row::Entry;
use super::sql::queue::{Cursor, Source};

/// A search from the start of the index counts as slow if it takes at least this much longer than a round trip.
const SLOW_DELAY: Duration = Duration::from_millis(3);

/// After this many consecutive slow searches for due messages, later searches skip the start of the index. One slow
/// search is not enough, because a busy machine also causes occasional slow searches.
const SLOW_SEARCHES: usize = 8;

/// Limits the share of time spent on slow searches from the start of the index. If such a search took 10 ms longer than
/// a round trip, the next one runs 30 × 10 ms later, but at most `MAX_INTERVAL` later.
const INTERVAL_PER_DELAY: u32 = 30;
const MAX_INTERVAL: Duration = Duration::from_secs(4);

/// A search for due messages always covers at least this much of the recent past, in microseconds. A message becomes
/// visible only when its transaction commits, which is usually within this long after it was enqueued.
const COMMIT_MARGIN: i64 = 1_000_000;

/// Where searches start, and what they need not ask again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// The due time for each [source's](Source) state and lane, in microseconds since 1970.
    starts: HashMap<(PendingState, String), i64>,
    /// Whether a search has seen a named lane. Deleted entries make that check slow too, so we keep its result for as
    /// long as we use bounds.
    pub(crate) has_named_lanes: bool,
}

impl Bounds {
    /// Returns where in the index the next search starts: at the first due message that the last search found in each
    /// of its `sources`, but no later than `COMMIT_MARGIN` before `now`. `due` holds those messages, and `now` is when
    /// the last search ran.
    pub(crate) fn after(sources: &[Source], due: &[Entry], now: i64, has_named_lanes: bool) -> Self {
        let start = |source: &Source| {
            let firsts = due.iter().filter(|entry| source.has(entry));
            let times = firsts.map(|entry| entry.cursor.available_at);
            let time = times.fold(now - COMMIT_MARGIN, i64::min);
            ((source.state, source.lane.to_owned()), time)
        };
        Self {
            starts: sources.iter().map(start).collect(),
            has_named_lanes,
        }
    }

    /// Returns where a search of `source` starts. Without a bound, that is the start of the source's index range.
    pub(crate) fn start(bounds: Option<&Self>, source: Source) -> Cursor {
        let time = bounds.and_then(|bounds| bounds.starts.get(&(source.state, source.lane.to_owned())));
        Cursor {
            available_at: time.copied().unwrap_or_default(),
            position: 0,
        }
    }
}

#[derive(Default)]
pub(crate) struct BoundsTracker(Mutex<HashMap<ConsumerGroup, GroupState>>);

#[derive(Default)]
struct GroupState {
    /// For each recent search from the start of the index, how much longer it took than a round trip. Newest first.
    delays: VecDeque<Duration>,
    /// Where in the index searches currently start, and when they must start from the beginning again.
    bounds: Option<(Bounds, Instant)>,
}

impl BoundsTracker {
    /// Returns where in the index the group's next search for due messages starts, or `None` to start at the beginning.
    pub(crate) fn bounds(&self, group: &ConsumerGroup, now: Instant) -> Option<Bounds> {
        let groups = self.0.lock();
        let (bounds, until) = groups.get(group)?.bounds.as_ref()?;
        (now < *until).then(|| bounds.clone())
    }

    /// Updates the group's bounds with the result of a bounded search.
    pub(crate) fn advance(&self, group: &ConsumerGroup, found: Bounds) {
        if let Some((bounds, _)) = self.0.lock().get_mut(group).and_then(|group| group.bounds.as_mut()) {
            bounds.starts.extend(found.starts);
            bounds.has_named_lanes |= found.has_named_lanes;
        }
    }

    /// Records a search from the start of the index, which took `delay` longer than a round trip.
    ///
    /// If the last `SLOW_SEARCHES` such searches were all slow, the following searches start at `found` for a while.
    /// Otherwise they start at the beginning of the index.
    pub(crate) fn restart(&self, group: &ConsumerGroup, mut found: Bounds, delay: Duration, now: Instant) {
        let mut groups = self.0.lock();
        let GroupState { delays, bounds } = groups.entry(group.clone()).or_default();
        delays.push_front(delay);
        delays.truncate(SLOW_SEARCHES);
        let is_slow = delays.len() == SLOW_SEARCHES && delays.iter().all(|delay| *delay >= SLOW_DELAY);
        found.has_named_lanes |= bounds.as_ref().is_some_and(|(bounds, _)| bounds.has_named_lanes);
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
        let found = Bounds::after(&[Source::INTERRUPTED], &[], 5 * COMMIT_MARGIN, false);
        let now = Instant::now();
        for _ in 0..SLOW_SEARCHES {
            assert_eq!(tracker.bounds(&group, now), None);
            tracker.restart(&group, found.clone(), Duration::from_secs(1), now);
        }
        assert_eq!(tracker.bounds(&group, now), Some(found.clone()));
        assert_eq!(tracker.bounds(&group, now + MAX_INTERVAL), None);
        tracker.restart(&group, found, Duration::ZERO, now);
        assert_eq!(tracker.bounds(&group, now), None);
    }

    #[test]
    fn search_moves_only_the_bounds_of_its_own_lanes() {
        let tracker = BoundsTracker::default();
        let group = ConsumerGroup::new("billing").unwrap();
        let [a, b, c] = ["a", "b", "c"].map(|lane| Source::waiting(lane, 1));
        let now = Instant::now();
        for _ in 0..SLOW_SEARCHES {
            let found = Bounds::after(&[a, b], &[], 2 * COMMIT_MARGIN, true);
            tracker.restart(&group, found, Duration::from_secs(1), now);
        }
        tracker.advance(&group, Bounds::after(&[a], &[], 3 * COMMIT_MARGIN, true));
        let bounds = tracker.bounds(&group, now);
        let starts = [a, b, c].map(|source| Bounds::start(bounds.as_ref(), source).available_at);
        assert_eq!(starts, [2 * COMMIT_MARGIN, COMMIT_MARGIN, 0]);
    }
}
