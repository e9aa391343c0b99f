//! [`TakeLimit`]: keeps takes short on a slow store.
//!
//! A take that runs into its time limit is undone, so all its work is lost. And a large one holds all ordering keys, while the
//! takes of other processes search the backlog in vain. So takes grow only while they are quick.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::engine::options::Options;

/// With fewer messages, a take is hardly quicker.
const SMALL: u32 = 8;

/// A take that fails sooner has another problem than its size.
const SLOW_FAILURE: Duration = Duration::from_secs(1);

/// Takes grow quickly until they need half of this, and then slowly until they need all. Their time limit is at least twice
/// as long.
const PATIENCE: Duration = Duration::from_secs(5);

/// The most by which one quick answer raises the limit.
const LARGEST_GROWTH: u32 = 8;

/// The most messages in a take from one shard.
pub(crate) struct TakeLimit(AtomicU32);

impl TakeLimit {
    pub(crate) const fn new(options: &Options) -> Self {
        // The takes of a relay are so large that the first one must not find out how slow the store is.
        let first = if options.blames_crashes { u32::MAX } else { SMALL };
        Self(AtomicU32::new(first))
    }

    pub(crate) fn limit(&self, wanted: u32) -> u32 {
        wanted.min(self.0.load(Ordering::Relaxed))
    }

    /// Each further try would cost a whole time limit, so the next take is small at once.
    pub(crate) fn failed(&self, limit: u32, took: Duration) {
        if took >= SLOW_FAILURE {
            self.0.store(limit.div_ceil(4).min(SMALL), Ordering::Relaxed);
        }
    }

    pub(crate) fn answered(&self, messages: usize, took: Duration) {
        let messages = u32::try_from(messages).unwrap_or(u32::MAX);
        let fits = |growth: &u32| took * *growth <= PATIENCE / 2;
        let allowed = match (2..=LARGEST_GROWTH).rev().find(fits) {
            Some(growth) => messages.saturating_mul(growth),
            // Its time may not depend on its size, as with a distant database.
            None if took <= PATIENCE => messages.saturating_add(messages.div_ceil(8)),
            None => messages,
        };
        self.0.fetch_max(allowed, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_whose_time_does_not_depend_on_their_size_become_large_again() {
        for took in [Duration::from_millis(300), Duration::from_secs(4)] {
            let take_limit = TakeLimit(AtomicU32::new(1));
            for _ in 0..50 {
                take_limit.answered(take_limit.limit(500) as usize, took);
            }
            assert_eq!(take_limit.limit(500), 500, "{took:?}");
        }
    }
}
