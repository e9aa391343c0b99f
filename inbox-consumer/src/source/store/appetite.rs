//! [`Appetite`]: fast workers get larger takes. A take costs almost the same whatever its size, but the messages that wait in
//! one consumer are lost to the others, so slow workers get small ones.

use std::time::Duration;

use crate::options::{Options, Step};

/// A take lasts the workers about this long.
const SUPPLY: Duration = Duration::from_millis(40);

/// Speed lets no take for handlers grow beyond this, because a crash costs each of its messages an attempt.
const LARGEST_TAKE: usize = 128;

/// Where a crash costs no attempts, a take grows to this many times its usual size.
const HARMLESS_GROWTH: usize = 3;

pub(super) struct Appetite {
    /// How many messages the workers have at a time.
    at_once: usize,
    smallest: usize,
    largest: usize,
    /// The recent time per batch, or zero if that is unknown.
    per_batch: Duration,
}

impl Appetite {
    pub(super) fn new(options: &Options) -> Self {
        let is_free = options.step == Step::None && options.prefetch.is_none();
        Self {
            at_once: options.batch.saturating_mul(options.concurrency),
            smallest: options.take_size(),
            largest: match (is_free, options.blames_crashes) {
                (false, _) => 0,
                (true, true) => LARGEST_TAKE,
                (true, false) => LARGEST_TAKE.max(options.take_size().saturating_mul(HARMLESS_GROWTH)),
            },
            per_batch: Duration::ZERO,
        }
    }

    pub(super) fn learn(&mut self, took: Duration) {
        self.per_batch = if self.per_batch.is_zero() {
            took
        } else {
            (7 * self.per_batch + took) / 8
        };
    }

    /// Returns how many messages a take may have beyond its usual size.
    pub(super) fn more(&self) -> usize {
        let rounds = SUPPLY.as_micros().checked_div(self.per_batch.as_micros()).unwrap_or(0);
        let supply = self
            .at_once
            .saturating_mul(usize::try_from(rounds).unwrap_or(usize::MAX));
        supply.min(self.largest).saturating_sub(self.smallest)
    }
}
