//! [`ProbeSampler`]: chooses a few of any number of subjects for a probe. It does no I/O and reads no clock.
//!
//! The choice is random, because messages come back in the same order each time. A fixed rule could miss one for good.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use tokio::time::Instant;

/// In each period, this many candidates are chosen for certain. The chance of the others falls with their number.
const GUARANTEED_PER_PERIOD: u64 = 3;
const PERIOD: Duration = Duration::from_secs(2);

pub(super) struct ProbeSampler {
    period_end: Instant,
    /// Those of this period.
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
