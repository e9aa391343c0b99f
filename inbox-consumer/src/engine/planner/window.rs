//! [`Window`]: the rule that sizes a dequeue.
//!
//! **A dequeue asks for as many jobs as we can use up soon, and as the store can return in time.**
//!
//! A dequeue costs almost the same whatever its size, so fast workers get large ones. Slow workers get small ones,
//! because jobs that wait in one consumer are unavailable to the others. A job that only moves to another lane is used
//! up at once. A *flood* is a lane in which most jobs do that, and its quota [doubles](flood_quota) until it ends.

use std::time::Duration;

use crate::engine::options::{Options, StepMode};
use crate::engine::store::MAX_UPDATES;

/// One dequeue should keep the handlers busy for about this long.
const TARGET_DURATION: Duration = Duration::from_millis(40);

/// Fast handlers do not grow a dequeue beyond this size, because after a crash, each job that the process had leased
/// needs a transaction of its own.
const MAX_SIZE: usize = 128;

/// Publishing a single large batch can take as long as [`TARGET_DURATION`], even to a nearby broker.
const RELAY_TARGET_DURATION: Duration = Duration::from_millis(200);

/// A relay runs its messages as usual after a crash, so it can afford this multiple of its base size.
const RELAY_GROWTH: usize = 3;

/// The longest that a dequeue should take. One that times out is rolled back, and meanwhile it can lock every ordering
/// key. The store's request timeout is at least twice this long.
const MAX_LATENCY: Duration = Duration::from_secs(5);

/// Below this size, a dequeue hardly gets any faster. It is also the most by which one response multiplies the ceiling.
const SMALL_SIZE: usize = 8;

pub(super) struct Window {
    /// How many jobs the workers can run at once.
    workers: usize,
    min_size: usize,
    max_size: usize,
    target_duration: Duration,
    /// A moving average of the time per batch, or zero if unknown.
    batch_duration: Duration,
    /// The largest dequeue that we expect the store to return in time.
    ceiling: usize,
}

impl Window {
    pub(super) fn new(options: &Options) -> Self {
        let min_size = options.take_size();
        let (max_size, target_duration, ceiling) = if options.is_relay() {
            // A relay's dequeues are so large that the first could time out on a slow store.
            let max_size = MAX_SIZE.max(min_size.saturating_mul(RELAY_GROWTH));
            (max_size, RELAY_TARGET_DURATION, SMALL_SIZE)
        } else {
            (MAX_SIZE, TARGET_DURATION, usize::MAX)
        };
        let allowed = match (options.step, options.prefetch) {
            (StepMode::Plain | StepMode::Leased, _) => 0,
            // The jobs of two dequeues can be waiting at once.
            (StepMode::None, Some(prefetch)) => min_size.saturating_add(prefetch / 2),
            (StepMode::None, None) => usize::MAX,
        };
        Self {
            workers: options.batch.saturating_mul(options.concurrency),
            min_size,
            max_size: max_size.min(allowed).max(min_size),
            target_duration,
            batch_duration: Duration::ZERO,
            ceiling,
        }
    }

    /// Returns how many jobs the workers use up soon.
    pub(super) fn size(&self) -> usize {
        let rounds = (self.target_duration.as_micros()).checked_div(self.batch_duration.as_micros());
        let rounds = usize::try_from(rounds.unwrap_or(0)).unwrap_or(usize::MAX);
        self.workers.saturating_mul(rounds).clamp(self.min_size, self.max_size)
    }

    /// Returns how many jobs we may hold beyond the scheduler's capacity.
    pub(super) fn read_ahead(&self) -> usize {
        2 * (self.size() - self.min_size)
    }

    pub(super) const fn ceiling(&self) -> usize {
        self.ceiling
    }

    pub(super) fn record_batch(&mut self, elapsed: Duration) {
        self.batch_duration = if self.batch_duration.is_zero() {
            elapsed
        } else {
            (7 * self.batch_duration + elapsed) / 8
        };
    }

    pub(super) fn record_response(&mut self, jobs: usize, elapsed: Duration) {
        let growth = (MAX_LATENCY / 2).as_micros().checked_div(elapsed.as_micros());
        let allowed = match usize::try_from(growth.unwrap_or(u128::MAX)).unwrap_or(usize::MAX) {
            growth @ 2.. => jobs.saturating_mul(growth.min(SMALL_SIZE)),
            // The latency may not depend on the size, as with a distant database.
            _ if elapsed <= MAX_LATENCY => jobs + jobs.div_ceil(SMALL_SIZE),
            _ => jobs,
        };
        self.ceiling = self.ceiling.max(allowed);
    }

    /// Starts again from a single job after a slow failure. Shrinking gradually would cost a timeout for each try.
    pub(super) fn record_failure(&mut self, elapsed: Duration) {
        if elapsed >= MAX_LATENCY / 5 {
            self.ceiling = 1;
        }
    }
}

/// Returns the quota of a lane whose last dequeue had `blocked` jobs that needed no worker or left some idle, and
/// `runnable` others. Zero unless the lane is a flood.
pub(super) fn flood_quota(blocked: usize, runnable: usize) -> usize {
    if blocked > runnable {
        MAX_UPDATES.min(2 * (blocked + runnable))
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ceiling_recovers_if_latency_is_independent_of_size() {
        for elapsed in [Duration::from_millis(300), Duration::from_secs(4)] {
            let mut window = Window::new(&Options::default());
            window.record_failure(MAX_LATENCY);
            for _ in 0..50 {
                window.record_response(window.ceiling().min(500), elapsed);
            }
            assert!(window.ceiling() >= 500, "{elapsed:?}");
        }
    }
}
