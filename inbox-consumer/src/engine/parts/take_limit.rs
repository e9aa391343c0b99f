//! [`TakeLimit`]: keeps takes short on a slow store.
//!
//! A take that runs into its time limit is undone, so all its work is lost. And a large one holds all ordering keys, while the
//! takes of other processes search the backlog in vain. So takes grow only while they are quick.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::engine::options::Options;

/// With fewer messages, a take is hardly quicker.
const SMALL_TAKE: u32 = 8;

/// A take that fails sooner has another problem than its size.
const SLOW_FAILURE_THRESHOLD: Duration = Duration::from_secs(1);

/// Takes grow quickly until they need half of this, and then slowly until they need all. Their time limit is at least twice
/// as long.
const TARGET_LATENCY: Duration = Duration::from_secs(5);

/// The most by which one quick answer raises the limit.
const MAX_GROWTH_FACTOR: u32 = 8;

/// The most messages in a take from one shard.
pub(crate) struct TakeLimit(AtomicU32);

impl TakeLimit {
    pub(crate) const fn new(options: &Options) -> Self {
        // The takes of a relay are so large that the first one must not find out how slow the store is.
        let initial = if options.counts_crashes { u32::MAX } else { SMALL_TAKE };
        Self(AtomicU32::new(initial))
    }

    pub(crate) fn limit(&self, wanted: u32) -> u32 {
        wanted.min(self.0.load(Ordering::Relaxed))
    }

    /// Each further try would cost a whole time limit, so the next take is small at once.
    pub(crate) fn record_failure(&self, limit: u32, elapsed: Duration) {
        if elapsed >= SLOW_FAILURE_THRESHOLD {
            self.0.store(limit.div_ceil(4).min(SMALL_TAKE), Ordering::Relaxed);
        }
    }

    pub(crate) fn record_success(&self, messages: usize, elapsed: Duration) {
        let messages = u32::try_from(messages).unwrap_or(u32::MAX);
        let fits = |growth: &u32| elapsed * *growth <= TARGET_LATENCY / 2;
        let allowed = match (2..=MAX_GROWTH_FACTOR).rev().find(fits) {
            Some(growth) => messages.saturating_mul(growth),
            // Its time may not depend on its size, as with a distant database.
            None if elapsed <= TARGET_LATENCY => messages.saturating_add(messages.div_ceil(8)),
            None => messages,
        };
        self.0.fetch_max(allowed, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_recovers_if_latency_is_independent_of_size() {
        for elapsed in [Duration::from_millis(300), Duration::from_secs(4)] {
            let take_limit = TakeLimit(AtomicU32::new(1));
            for _ in 0..50 {
                take_limit.record_success(take_limit.limit(500) as usize, elapsed);
            }
            assert_eq!(take_limit.limit(500), 500, "{elapsed:?}");
        }
    }
}
