//! [`HotKeys`] tracks the ordering keys that have left enough deleted rows to deserve their own position bound. It
//! performs no I/O.

use std::time::{Duration, Instant};

use foldhash::HashMap;

/// An ordering key becomes hot once this many of its messages have been dequeued.
const HOT_AFTER: u32 = 16;

/// The limit on the total size of hot keys, because every dequeue sends all their bounds to the server. Each key counts
/// as its length plus [`BYTES_PER_BOUND`].
const MAX_BYTES: usize = 128 << 10;
const BYTES_PER_BOUND: usize = 16;

/// The limit on the total size of the keys in `counts`. When it is exceeded, all counts are reset.
const MAX_COUNTED_BYTES: usize = 2 << 20;

/// An ordering key stops being hot after this long without a message.
const KEY_EXPIRY: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct HotKeys {
    timeline: String,
    /// The hot keys, each with the time at which its last message was dequeued.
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
