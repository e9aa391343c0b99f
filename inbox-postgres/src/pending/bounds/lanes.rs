//! [`ListedLanes`] tracks the lanes that get a time bound. It performs no I/O.
//!
//! Each lane needs its own bound, because one that nobody dequeues would hold a common bound back forever. A lane
//! without a bound is scanned from its start, which is always correct.

use std::iter::once;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use inbox_core::LaneQuota;

/// The maximum number of named lanes with a bound. Each costs every survey an index lookup.
pub(super) const MAX_LANES: usize = 512;

/// A lane loses its bound once no dequeue has listed it for this long.
const EXPIRY: Duration = Duration::from_mins(1);

/// The named lanes that dequeues have recently listed, each with the time of its last dequeue.
#[derive(Default)]
pub(super) struct ListedLanes(HashMap<String, Instant>);

impl ListedLanes {
    pub(super) fn note(&mut self, lanes: &[LaneQuota]) {
        let now = Instant::now();
        for LaneQuota { lane, .. } in lanes.iter().filter(|asked| !asked.lane.is_empty()) {
            if let Some(last) = self.0.get_mut(lane) {
                *last = now;
            } else if self.0.len() < MAX_LANES {
                self.0.insert(lane.clone(), now);
            }
        }
    }

    /// Drops expired lanes, and returns the default lane and the remaining ones.
    pub(super) fn list(&mut self) -> Vec<LaneQuota> {
        self.0.retain(|_, last| last.elapsed() < EXPIRY);
        let names = once("").chain(self.0.keys().map(String::as_str));
        names.map(|lane| LaneQuota::new(lane, u32::MAX)).collect()
    }
}
