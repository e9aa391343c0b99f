//! [`ProbeSampler`]: when many subjects are failing, picks a few for a [probe](super::destinations). Does no I/O and
//! reads no clock.
//!
//! The relay retries the messages of failing subjects in the same order each time. A fixed rule such as "pick the first
//! three" could therefore skip the same subject forever, so the choice is pseudorandom.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use tokio::time::Instant;

/// How many subjects are always picked for a probe in each [`PERIOD`]. The first 3 subjects that ask are picked. After
/// that, the `n`th subject is picked with probability `3 / n`.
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
