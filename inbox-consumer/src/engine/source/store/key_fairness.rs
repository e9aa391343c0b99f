//! [`KeyFairness`]: keeps busy ordering keys from occupying all workers indefinitely.
//!
//! If routes have steps (hooks that run before the transaction), the consumer dequeues only as many messages as it can
//! start. A store may return its oldest messages first. Keys with many old messages could then fill every dequeue, and
//! the other keys would starve.
//!
//! To prevent that, we now and then return a busy key's next message to the store instead of running it. That moves the
//! key behind the other keys in the store.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::mem;

use foldhash::quality::FixedState;

/// Once per this many messages with the same ordering key, we return a message to the store so that other keys get a
/// turn. Doing so costs two extra requests, an overhead of a few percent.
const MAX_STREAK: u32 = 32;

/// We count at most this many ordering keys, which takes about 3 MB, and then start from scratch. If more keys than
/// this take turns, no count reaches [`MAX_STREAK`] and no key yields, so the limit must be far above the number of
/// workers.
const MAX_KEYS: usize = 65_536;

#[derive(Default)]
pub(super) struct KeyFairness {
    /// The counts by the hash of the ordering key, because a key can be many kilobytes long. A collision only changes
    /// when the two keys yield.
    streaks: HashMap<u64, Streak>,
    /// The dequeued messages whose key we had seen before, minus all other dequeued messages. It grows while busy keys
    /// occupy most workers.
    lead: i64,
}

#[derive(Clone, Copy)]
struct Streak {
    messages: u32,
    /// [`KeyFairness::lead`] when the streak began.
    lead_at_start: i64,
}

impl KeyFairness {
    /// Counts a dequeued message against its ordering key. Returns `true` if the key has had many turns, and the
    /// message should go back to the store so that other keys can run.
    ///
    /// Call this only if the dequeue returned as many messages as requested. A smaller result left no other keys
    /// waiting.
    pub(super) fn should_yield(&mut self, key: Option<&str>) -> bool {
        let hash = key.map(|key| FixedState::default().hash_one(key));
        let is_known = hash.is_some_and(|hash| self.streaks.contains_key(&hash));
        self.lead += if is_known { 1 } else { -1 };
        let Some(hash) = hash else { return false };
        if !is_known && self.streaks.len() >= MAX_KEYS {
            self.streaks.clear();
        }
        let fresh = Streak {
            messages: 0,
            lead_at_start: self.lead,
        };
        let streak = self.streaks.entry(hash).or_insert(fresh);
        streak.messages += 1;
        if streak.messages < MAX_STREAK {
            return false;
        }
        // If most messages had no key or a new one, the key starves nobody. Yielding would only put it behind a backlog
        // that it did not cause.
        mem::replace(streak, fresh).lead_at_start < self.lead
    }
}
