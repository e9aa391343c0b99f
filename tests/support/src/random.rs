//! Seeded random numbers for tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A seeded pseudo-random number generator (xorshift), so that failed tests can be reproduced.
#[derive(Debug, Clone)]
pub struct Random(Arc<AtomicU64>);

impl Random {
    /// Creates a generator. Its clones share one sequence.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(AtomicU64::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)))
    }

    /// Returns a number below `end`.
    pub fn below(&self, end: u32) -> u32 {
        let next = |mut x: u64| {
            x ^= x << 13;
            x ^= x >> 7;
            Some(x ^ (x << 17))
        };
        let last = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        u32::try_from(last.unwrap_or_default() % u64::from(end)).unwrap()
    }

    /// Returns a random duration of less than `end` milliseconds.
    pub fn millis(&self, end: u32) -> Duration {
        Duration::from_millis(self.below(end).into())
    }
}
