//! [`HotKeys`]: the ordering keys that have left enough deleted rows to be worth a bound. No I/O.

use std::time::{Duration, Instant};

use foldhash::HashMap;

/// A key is busy after this many messages.
const HOT_AFTER: u32 = 16;

/// Each take sends the bounds of all busy keys, so their size is limited. A key counts with some more bytes for its bound.
const MAX_BYTES: usize = 128 << 10;
const BYTES_PER_BOUND: usize = 16;

/// The counts of the other keys begin again at this size.
const MAX_COUNTED_BYTES: usize = 2 << 20;

/// A key without messages gives up its place after this time.
const KEY_EXPIRY: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct HotKeys {
    timeline: String,
    /// With the time of the last message.
    hot: HashMap<String, Instant>,
    hot_bytes: usize,
    counts: HashMap<String, u32>,
    counted_bytes: usize,
    last_message: Option<Instant>,
    /// The highest position of any message.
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

    /// Returns the busy keys.
    pub(super) fn list(&mut self) -> Vec<String> {
        self.hot.retain(|_, last| last.elapsed() < KEY_EXPIRY);
        self.hot_bytes = self.hot.keys().map(|key| size(key)).sum();
        self.hot.keys().cloned().collect()
    }
}
