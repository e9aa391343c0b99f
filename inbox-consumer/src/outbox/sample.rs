//! [`Sample`]: chooses a few of any number of subjects for a probe. It does no I/O and reads no clock.
//!
//! The choice is random, because messages come back in the same order each time. A fixed rule could miss one for good.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use tokio::time::Instant;

/// In each period, this many candidates are chosen for certain. The chance of the others falls with their number.
const CERTAIN: u64 = 3;
const PERIOD: Duration = Duration::from_secs(2);

pub(super) struct Sample {
    period_ends: Instant,
    /// Those of this period.
    candidates: u64,
    draws: u64,
}

impl Sample {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            period_ends: now,
            candidates: 0,
            draws: 0,
        }
    }

    /// Returns whether the next candidate is chosen.
    pub(super) fn draw(&mut self, now: Instant) -> bool {
        if self.period_ends <= now {
            self.period_ends = now + PERIOD;
            self.candidates = 0;
        }
        self.candidates += 1;
        self.draws += 1;
        let random = BuildHasherDefault::<DefaultHasher>::new().hash_one(self.draws);
        random % self.candidates < CERTAIN
    }
}
