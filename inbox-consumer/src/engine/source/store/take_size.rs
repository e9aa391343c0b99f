//! [`TakeSize`]: fast workers get larger takes. A take costs almost the same whatever its size, but the messages that wait in
//! one consumer are lost to the others, so slow workers get small ones.

use std::time::Duration;

use crate::engine::options::{Options, StepMode};

/// A take for handlers lasts them about this long.
const TARGET_DURATION: Duration = Duration::from_millis(40);

/// Speed lets no take for handlers grow beyond this, because a crash costs each of its messages an attempt.
const MAX_TAKE_SIZE: usize = 128;

/// Where a crash costs no attempts, a take grows to this many times its usual size.
const RELAY_GROWTH_FACTOR: usize = 3;

/// Such a take lasts this long. Its batches are large, so that even a nearby broker can need all of [`TARGET_DURATION`] for one.
const RELAY_TARGET_DURATION: Duration = Duration::from_millis(200);

pub(super) struct TakeSize {
    /// How many messages the workers have at a time.
    worker_capacity: usize,
    min_size: usize,
    max_size: usize,
    /// How long a take should last the workers.
    target_duration: Duration,
    /// The recent time per batch, or zero if that is unknown.
    batch_duration: Duration,
}

impl TakeSize {
    pub(super) fn new(options: &Options) -> Self {
        let (max_size, target_duration) = if options.counts_crashes {
            (MAX_TAKE_SIZE, TARGET_DURATION)
        } else {
            let grown = options.take_size().saturating_mul(RELAY_GROWTH_FACTOR);
            (MAX_TAKE_SIZE.max(grown), RELAY_TARGET_DURATION)
        };
        // The extra messages of two takes can wait at a time.
        let allowed =
            (options.prefetch).map_or(usize::MAX, |messages| options.take_size().saturating_add(messages / 2));
        Self {
            worker_capacity: options.batch.saturating_mul(options.concurrency),
            min_size: options.take_size(),
            max_size: if options.step == StepMode::None {
                max_size.min(allowed)
            } else {
                0
            },
            target_duration,
            batch_duration: Duration::ZERO,
        }
    }

    pub(super) fn record_batch_duration(&mut self, elapsed: Duration) {
        self.batch_duration = if self.batch_duration.is_zero() {
            elapsed
        } else {
            (7 * self.batch_duration + elapsed) / 8
        };
    }

    /// Returns how many messages a take may have beyond its usual size.
    pub(super) fn extra(&self) -> usize {
        let rounds = self
            .target_duration
            .as_micros()
            .checked_div(self.batch_duration.as_micros());
        let messages = self
            .worker_capacity
            .saturating_mul(usize::try_from(rounds.unwrap_or(0)).unwrap_or(usize::MAX));
        messages.min(self.max_size).saturating_sub(self.min_size)
    }
}
