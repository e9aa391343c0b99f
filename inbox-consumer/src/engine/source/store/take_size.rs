//! [`TakeSize`]: fast workers get larger takes. A take costs almost the same whatever its size, but the messages that wait in
//! one consumer are lost to the others, so slow workers get small ones.

use std::time::Duration;

use crate::engine::options::{Options, StepMode};

/// A take for handlers lasts them about this long.
const SUPPLY: Duration = Duration::from_millis(40);

/// Speed lets no take for handlers grow beyond this, because a crash costs each of its messages an attempt.
const LARGEST_TAKE: usize = 128;

/// Where a crash costs no attempts, a take grows to this many times its usual size.
const HARMLESS_GROWTH: usize = 3;

/// Such a take lasts this long. Its batches are large, so that even a nearby broker can need all of [`SUPPLY`] for one.
const HARMLESS_SUPPLY: Duration = Duration::from_millis(200);

pub(super) struct TakeSize {
    /// How many messages the workers have at a time.
    at_once: usize,
    smallest: usize,
    largest: usize,
    /// How long a take should last the workers.
    supply: Duration,
    /// The recent time per batch, or zero if that is unknown.
    per_batch: Duration,
}

impl TakeSize {
    pub(super) fn new(options: &Options) -> Self {
        let (largest, supply) = if options.blames_crashes {
            (LARGEST_TAKE, SUPPLY)
        } else {
            let grown = options.take_size().saturating_mul(HARMLESS_GROWTH);
            (LARGEST_TAKE.max(grown), HARMLESS_SUPPLY)
        };
        // The extra messages of two takes can wait at a time.
        let allowed =
            (options.prefetch).map_or(usize::MAX, |messages| options.take_size().saturating_add(messages / 2));
        Self {
            at_once: options.batch.saturating_mul(options.concurrency),
            smallest: options.take_size(),
            largest: if options.step == StepMode::None {
                largest.min(allowed)
            } else {
                0
            },
            supply,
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
        let rounds = self.supply.as_micros().checked_div(self.per_batch.as_micros());
        let messages = self
            .at_once
            .saturating_mul(usize::try_from(rounds.unwrap_or(0)).unwrap_or(usize::MAX));
        messages.min(self.largest).saturating_sub(self.smallest)
    }
}
