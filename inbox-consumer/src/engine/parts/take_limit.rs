//! [`TakeLimit`]: limits the dequeue size so that dequeues stay fast on a slow store.
//!
//! We raise the limit only while dequeues stay fast, because an oversized dequeue does harm in two ways:
//!
//! - If it times out, it is rolled back and all its work is wasted.
//! - It can lock every ordering key. Other processes then scan the queue and find nothing that they may dequeue.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::engine::options::Options;

/// Below this size, a dequeue hardly gets any faster.
const SMALL_TAKE: u32 = 8;

/// A dequeue that fails faster than this did not fail because of its size.
const SLOW_FAILURE_THRESHOLD: Duration = Duration::from_secs(1);

/// The longest that a dequeue should take. The store's request timeout is at least twice this long.
///
/// We multiply the dequeue size while we expect the larger dequeue to take at most half this time. After that, we raise
/// the size in small steps, and stop once dequeues take longer than this.
const TARGET_LATENCY: Duration = Duration::from_secs(5);

/// The maximum factor by which one fast response raises the limit.
const MAX_GROWTH_FACTOR: u32 = 8;

/// The maximum number of messages per dequeue from one shard.
pub(crate) struct TakeLimit(AtomicU32);

impl TakeLimit {
    pub(crate) const fn new(options: &Options) -> Self {
        // `counts_crashes` is false only for an outbox relay. A relay asks for very large dequeues, and on a slow store
        // the first could time out. Its limit therefore starts small.
        let initial = if options.counts_crashes { u32::MAX } else { SMALL_TAKE };
        Self(AtomicU32::new(initial))
    }

    pub(crate) fn limit(&self, wanted: u32) -> u32 {
        wanted.min(self.0.load(Ordering::Relaxed))
    }

    /// Drops the limit straight to a small size after a slow failure. Shrinking gradually would cost a full timeout for
    /// each try.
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
            // Keep growing slowly, because the latency may not depend on the size, as with a distant database.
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
