//! [`KeyFairness`]: keeps a few busy ordering keys from occupying all workers indefinitely.
//!
//! If routes have steps (hooks that run before the transaction), the consumer dequeues only as many messages as it can
//! start. A store may return its oldest messages first. A few keys with many old messages could then fill every
//! dequeue, and the other keys would starve.
//!
//! To prevent that, we now and then return a busy key's next message to the store instead of running it. That moves the
//! key behind the other keys in the store.

use std::collections::HashMap;

/// Once per this many messages with the same ordering key, we return a message to the store so that other keys get a
/// turn. Doing so costs two extra requests, an overhead of a few percent.
const MAX_STREAK: u32 = 32;

/// If we have seen more than this many distinct ordering keys per worker, no small set of keys is monopolizing the
/// workers. We then start counting from scratch.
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

    /// Counts a dequeued message against its ordering key. Returns `true` if the key has had many turns, and the
    /// message should go back to the store so that other keys can run.
    ///
    /// Call this only if the dequeue returned as many messages as requested. A smaller result left no other keys
    /// waiting.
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
