//! [`HotKeys`] tracks the *hot* ordering keys, from which many messages have been dequeued. It performs no I/O.
//!
//! A hot key leaves many deleted rows in the index. To skip them, each hot key gets its own lower bound: the position
//! at which scans of its messages start.

use std::time::{Duration, Instant};

use foldhash::HashMap;

/// After this many dequeued messages, an ordering key counts as hot, and gets a lower bound that lets scans skip its
/// deleted rows.
const HOT_AFTER: u32 = 16;

/// The limit on the total size of the ordering keys that have their own scan bound. Every dequeue sends all of these
/// keys and bounds to the server. Each key counts as its length plus [`BYTES_PER_BOUND`].
const MAX_BYTES: usize = 128 << 10;
const BYTES_PER_BOUND: usize = 16;

/// The memory limit for counting dequeued messages per ordering key. When it is exceeded, all counts are reset.
const MAX_COUNTED_BYTES: usize = 2 << 20;

/// We stop keeping a scan bound for an ordering key once none of its messages has been dequeued for this long.
const KEY_EXPIRY: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct HotKeys {
    timeline: String,
    /// The ordering keys that are busy enough to get their own scan bound, each with the time of its last dequeue.
    hot: HashMap<String, Instant>,
    hot_bytes: usize,
    counts: HashMap<String, u32>,
    counted_bytes: usize,
    last_message: Option<Instant>,
    /// The highest position among the dequeued messages that have an ordering key.
    pub(super) position: Option<i64>,
}

const fn size(key: &str) -> usize {
    key.len() + BYTES_PER_BOUND
}

impl HotKeys {
    pub(super) fn on(timeline: String) -> Self {
        Self {
            timeline,
            ..Self::default()
        }
    }

    pub(super) fn note<'k>(&mut self, timeline: &str, messages: impl Iterator<Item = (&'k str, i64)>) {
        if timeline != self.timeline {
            return;
        }
        let now = Instant::now();
        for (key, position) in messages {
            self.last_message = Some(now);
            self.position = self.position.max(Some(position));
            match self.hot.get_mut(key) {
                Some(last) => *last = now,
                None => self.count(key, now),
            }
        }
    }

    fn count(&mut self, key: &str, now: Instant) {
        if self.counted_bytes > MAX_COUNTED_BYTES {
            self.counts = HashMap::default();
            self.counted_bytes = 0;
        }
        let count = self.counts.entry(key.into()).or_insert_with(|| {
            self.counted_bytes += size(key);
            0
        });
        *count = count.saturating_add(1);
        if *count >= HOT_AFTER && self.hot_bytes + size(key) <= MAX_BYTES {
            self.hot_bytes += size(key);
            self.hot.insert(key.into(), now);
        }
    }

    pub(super) fn has_any(&self) -> bool {
        self.last_message.is_some_and(|last| last.elapsed() < KEY_EXPIRY)
    }

    /// Drops expired keys, and returns the remaining hot keys.
    pub(super) fn list(&mut self) -> Vec<String> {
        self.hot.retain(|_, last| last.elapsed() < KEY_EXPIRY);
        self.hot_bytes = self.hot.keys().map(|key| size(key)).sum();
        self.hot.keys().cloned().collect()
    }
}
