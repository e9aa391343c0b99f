//! [`TakeSize`]: adapts the dequeue size to the workers' speed.
//!
//! A dequeue costs almost the same whatever its size, so fast workers get large ones. Slow workers get small ones,
//! because messages that wait in one consumer are unavailable to the others.

use std::time::Duration;

use crate::engine::options::{Options, StepMode};

/// One dequeue should keep the handlers busy for about this long.
const TARGET_DURATION: Duration = Duration::from_millis(40);

/// However fast the handlers are, we do not grow a dequeue beyond this size. If the process crashes, every message that
/// it has leased loses one of its attempts. Other settings, such as a large batch size, can still lead to a larger
/// dequeue.
const MAX_TAKE_SIZE: usize = 128;

/// An outbox relay's dequeues may grow to this multiple of their base size, even beyond [`MAX_TAKE_SIZE`]. A relay can
/// afford to lease more messages, because a crash does not count against their attempt limit.
const RELAY_GROWTH_FACTOR: usize = 3;

/// One dequeue should keep an outbox relay busy for about this long. [`TARGET_DURATION`] would be too short, because
/// publishing a single large batch can take that long, even to a nearby broker.
const RELAY_TARGET_DURATION: Duration = Duration::from_millis(200);

pub(super) struct TakeSize {
    /// How many messages the workers can process at once.
    worker_capacity: usize,
    min_size: usize,
    max_size: usize,
    /// How long one dequeue should keep the workers busy.
    target_duration: Duration,
    /// A moving average of the time per batch, or zero if unknown.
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
        // Respect the application's prefetch limit, if it set one. A dequeue may exceed its base size by only half of
        // that limit, because messages from two dequeues can be waiting in memory at once.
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

    /// Returns how many messages a dequeue may request beyond its usual size.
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
