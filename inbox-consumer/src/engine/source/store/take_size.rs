//! [`TakeSize`]: the rule that sizes a dequeue.
//!
//! A dequeue costs almost the same whatever its size, so fast workers get large ones. Slow workers get small ones,
//! because messages that wait in one consumer are unavailable to the others. A job that only moves to another lane
//! needs no worker, so dequeues also grow while most of their jobs move.

use std::time::Duration;

use inbox_core::Take;

use crate::engine::options::{Options, StepMode};
use crate::engine::scheduler::{Load, Scheduler, Source};
use crate::engine::store::MAX_UPDATES;

/// One dequeue should keep the handlers busy for about this long.
const TARGET_DURATION: Duration = Duration::from_millis(40);

/// However fast the handlers are, we do not grow a dequeue beyond this size. If the process crashes, every message that
/// it has leased has to run in a transaction of its own. Other settings, such as a large batch size, can still lead to a larger
/// dequeue.
const MAX_TAKE_SIZE: usize = 128;

/// An outbox relay's dequeues may grow to this multiple of their base size, even beyond [`MAX_TAKE_SIZE`]. A relay can
/// afford to lease more messages, because it runs them as usual after a crash.
const RELAY_GROWTH_FACTOR: usize = 3;

/// One dequeue should keep an outbox relay busy for about this long. [`TARGET_DURATION`] would be too short, because
/// publishing a single large batch can take that long, even to a nearby broker.
const RELAY_TARGET_DURATION: Duration = Duration::from_millis(200);

/// While tenants take turns, a dequeue exceeds its usual size by at most this much. A new tenant's job cannot overtake
/// the jobs that we have already dequeued.
const MAX_EXTRA_WITH_TENANTS: usize = 24;

/// The prefetch byte limit is split among this many dequeues. If one dequeue could use up the whole limit, the next
/// could not run while the workers process those messages.
const TAKES_PER_BYTE_LIMIT: usize = 4;

/// The numbers of jobs that a dequeue returned.
#[derive(Clone, Copy, Default)]
pub(super) struct Contents {
    /// The jobs that went straight to another lane, and those that a concurrency limit keeps from using all workers. Small
    /// dequeues can be too slow to reach that limit, and the spare workers would then never get to other routes' jobs.
    pub(super) blocked: usize,
    /// The jobs that a backlog's quota allowed. They say nothing about a flood in another lane.
    pub(super) from_backlogs: usize,
    pub(super) others: usize,
    pub(super) has_tenants: bool,
}

pub(super) struct TakeSize {
    /// How many messages the workers can process at once.
    worker_capacity: usize,
    min_size: usize,
    max_size: usize,
    /// How long one dequeue should keep the workers busy.
    target_duration: Duration,
    /// A moving average of the time per batch, or zero if unknown.
    batch_duration: Duration,
    /// The size that gets us past a flood of jobs that only move, or zero.
    for_moves: usize,
    has_tenants: bool,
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
            for_moves: 0,
            has_tenants: false,
        }
    }

    pub(super) fn record_batch_duration(&mut self, elapsed: Duration) {
        self.batch_duration = if self.batch_duration.is_zero() {
            elapsed
        } else {
            (7 * self.batch_duration + elapsed) / 8
        };
    }

    /// Records the result of a dequeue that asked for `limit` messages. Returns the next dequeue's size if that
    /// size grows to get past a flood.
    pub(super) fn record_take(&mut self, limit: usize, contents: Contents) -> Option<usize> {
        let Contents {
            blocked,
            from_backlogs,
            others,
            ..
        } = contents;
        if blocked + from_backlogs + others < limit || others > blocked {
            self.for_moves = 0;
        } else if blocked > 0 {
            self.for_moves = MAX_UPDATES.min(2 * limit);
        }
        self.has_tenants = contents.has_tenants;
        Some(self.for_moves).filter(|size| *size > limit)
    }

    /// Returns whether dequeues ignore the workers' capacity.
    pub(super) const fn is_oversized(&self) -> bool {
        self.for_moves > 0
    }

    /// Returns how many more messages and bytes we may hold. `returning` messages are on their way back to the store.
    pub(super) fn capacity(&self, scheduler: &Scheduler, returning: usize) -> Load {
        let mut capacity = scheduler.remaining_capacity(Source::Store, 2 * self.extra());
        capacity.messages = capacity.messages.saturating_sub(returning);
        capacity
    }

    /// Returns the next dequeue, or `None` if there is too little [`capacity`](Self::capacity) to justify the round
    /// trips. `rate_room` is the number of messages that the consumer-wide rate limit has room for.
    pub(super) fn next(
        &self,
        options: &Options,
        scheduler: &Scheduler,
        capacity: Load,
        rate_room: usize,
    ) -> Option<Take> {
        let size = self.min_size.saturating_add(self.extra());
        let min_take = if scheduler.has_ready_jobs_from(Source::Store) {
            size.div_ceil(2)
        } else {
            1
        };
        if capacity.messages < min_take || capacity.bytes == 0 || rate_room == 0 {
            return None;
        }
        // Request enough messages for all idle workers at once. Only one dequeue is in flight at a time, so with a
        // separate dequeue for each worker, most workers would sit waiting.
        let for_idle_workers = scheduler.idle_workers().saturating_mul(options.store_batch());
        let to_run = capacity.messages.min(rate_room).min(size.max(for_idle_workers));
        let count = |messages: usize| u32::try_from(messages).unwrap_or(u32::MAX);
        let take = Take::new(count(to_run.max(self.for_moves)), options.lease).per_key(count(options.store_batch()));
        Some(take.bytes(capacity.bytes.min(options.prefetch_bytes / TAKES_PER_BYTE_LIMIT)))
    }

    /// Returns how many messages a dequeue may request beyond its usual size.
    fn extra(&self) -> usize {
        let rounds = self
            .target_duration
            .as_micros()
            .checked_div(self.batch_duration.as_micros());
        let messages = self
            .worker_capacity
            .saturating_mul(usize::try_from(rounds.unwrap_or(0)).unwrap_or(usize::MAX));
        let extra = messages.min(self.max_size).saturating_sub(self.min_size);
        if self.has_tenants {
            extra.min(MAX_EXTRA_WITH_TENANTS)
        } else {
            extra
        }
    }
}
