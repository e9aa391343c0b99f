//! [`ProbeSampler`]: picks a few of arbitrarily many subjects for a test publish (a probe). Does no I/O and reads no
//! clock.
//!
//! The choice is pseudorandom because postponed messages return in the same order each time, so a fixed rule could skip
//! the same subject forever.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use tokio::time::Instant;

/// The first this many candidates of each period are always picked. After that, the `n`th candidate is picked with
/// probability `GUARANTEED_PER_PERIOD / n`.
const GUARANTEED_PER_PERIOD: u64 = 3;
const PERIOD: Duration = Duration::from_secs(2);

pub(super) struct ProbeSampler {
    period_end: Instant,
    /// The number of candidates seen in the current period.
    candidates: u64,
    counter: u64,
}

impl ProbeSampler {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            period_end: now,
            candidates: 0,
            counter: 0,
        }
    }

    /// Returns whether the next candidate is chosen.
    pub(super) fn sample(&mut self, now: Instant) -> bool {
        if self.period_end <= now {
            self.period_end = now + PERIOD;
            self.candidates = 0;
        }
        self.candidates += 1;
        self.counter += 1;
        let random = BuildHasherDefault::<DefaultHasher>::new().hash_one(self.counter);
        random % self.candidates < GUARANTEED_PER_PERIOD
    }
}
