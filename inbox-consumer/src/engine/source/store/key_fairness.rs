//! [`KeyFairness`]: keeps a few ordering keys from having all workers for ever.
//!
//! A consumer with steps takes only what it can start, and a store may hand out its oldest messages first. So the scheduler would
//! never see another key. Instead, a key goes behind the others in the store now and then: its next message is released.

use std::collections::HashMap;

/// A release costs two requests, and so a few percent of this many messages.
const MAX_STREAK: u32 = 32;

/// If more keys come by, they already take turns.
const KEYS_PER_WORKER: usize = 4;

pub(super) struct KeyFairness {
    streaks: HashMap<String, u32>,
    max_keys: usize,
}

impl KeyFairness {
    pub(super) fn new(workers: usize) -> Self {
        Self {
            streaks: HashMap::new(),
            max_keys: workers.saturating_mul(KEYS_PER_WORKER),
        }
    }

    /// Counts a message of a take that may have left others behind. Returns whether its key has to give way.
    pub(super) fn should_yield(&mut self, key: Option<&str>) -> bool {
        let Some(key) = key.filter(|_| self.streaks.len() <= self.max_keys) else {
            self.streaks.clear();
            return false;
        };
        let streak = self.streaks.entry(key.into()).or_default();
        *streak = (*streak + 1) % MAX_STREAK;
        *streak == 0
    }
}
