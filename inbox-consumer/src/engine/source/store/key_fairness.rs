//! [`KeyFairness`]: keeps a few busy ordering keys from occupying all workers indefinitely.
//!
//! A consumer with pre-transaction steps dequeues only as many messages as it can start, and a store may return its
//! oldest messages first, so the scheduler might never see other keys. To prevent that, we periodically release a busy
//! key's next message, which moves the key behind the others in the store.

use std::collections::HashMap;

/// A key yields once per this many messages. Each release costs two requests, so the overhead is a few percent.
const MAX_STREAK: u32 = 32;

/// If we see more distinct keys per worker than this, the store is already rotating through keys, and none has to
/// yield.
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

    /// Counts a message from a full dequeue, which may have left other keys waiting. Returns whether to release the
    /// message so that those keys can run.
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
