//! [`ConcurrencyLimiter`]: limits how many messages of a route run at once.
//!
//! A running job holds one of its route's *permits*. If no permit is free, the job waits in memory for up to a second,
//! as a *waiter*. If the second passes, or there are too many waiters, the job moves to the route's
//! [backlog](crate::engine::options::policy::LimitedRoute) in the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::Priority;
use tokio::time::Instant;

use crate::engine::job::{BatchLimit, Job, Task};

const MAX_WAIT: Duration = Duration::from_secs(1);

/// The most jobs that wait in memory for one concurrency limit.
const MAX_WAITERS: usize = 500;

/// We dequeue enough of a route's backlog to keep its concurrency limit busy for this long. If a single run takes
/// longer, we dequeue only as many jobs as can start now.
const DEQUEUE_WINDOW: Duration = Duration::from_millis(100);

pub(crate) struct ConcurrencyLimiter {
    routes: Vec<LimitState>,
    /// Whether jobs that exceed a limit can be moved to the store to wait there. If not, they all wait in memory.
    pub(crate) has_store: bool,
}

struct LimitState {
    max_running: usize,
    /// A moving estimate of the time per run, or zero if unknown.
    run_duration: Duration,
    /// Each [`Permit`] holds a clone, so the reference count gives the number of running jobs.
    permits: Arc<()>,
    /// The jobs that wait in memory for this limit, as a map from priority and arrival number to the deadline of the
    /// wait. An entry may be stale, because its job may have left the scheduler.
    waiters: BTreeMap<(Priority, u64), Instant>,
}

/// Counts toward a route's concurrency limit until dropped.
pub(crate) struct Permit {
    _ref: Arc<()>,
}

impl ConcurrencyLimiter {
    pub(super) fn new(limits: &[usize]) -> Self {
        let route = |limit: &usize| LimitState {
            max_running: *limit,
            run_duration: Duration::ZERO,
            permits: Arc::default(),
            waiters: BTreeMap::new(),
        };
        Self {
            routes: limits.iter().map(route).collect(),
            has_store: true,
        }
    }

    /// Returns whether the job must wait because its route is at its concurrency limit.
    ///
    /// Always `false` for a job that must run alone because it may cause crashes. Such a job waits for all other jobs
    /// to finish anyway.
    pub(super) fn is_full(&self, job: &Job) -> bool {
        let limit_index = job.concurrency_limit().filter(|_| job.batch_limit != BatchLimit::Alone);
        limit_index.is_some_and(|limit_index| self.routes[limit_index].is_full())
    }

    pub(crate) fn is_any_full(&self) -> bool {
        self.routes.iter().any(LimitState::is_full)
    }

    /// Decides where a job waits while its route is at its concurrency limit:
    ///
    /// - In memory: returns the deadline of the wait.
    /// - In the store: sets the job's task to [`Task::JoinBacklog`] and returns `None`.
    pub(super) fn wait_or_backlog(&mut self, job: &mut Job, now: Instant) -> Option<Instant> {
        let route = &mut self.routes[job.concurrency_limit()?];
        let (max_running, runs_in_time) = (route.max_running, route.runs_in(MAX_WAIT / 2));
        let waiters = &mut route.waiters;
        let rank = (job.class.priority, job.arrival);
        waiters.remove(&rank);
        let ahead = waiters.range(..rank).filter(|(_, end)| now <= **end).take(MAX_WAITERS);
        // A job that has waited in the backlog would lose its position there, so the next ones to run keep waiting.
        let max_ahead = match (job.class.is_from_backlog, job.waits_for_permit) {
            (true, false) => MAX_WAITERS,
            (true, true) => max_running,
            (false, false) => runs_in_time.max(max_running).min(MAX_WAITERS),
            (false, true) => 0,
        };
        // The store would not keep the result of a step.
        job.waits_for_permit = !self.has_store || job.prepared.is_some() || ahead.count() < max_ahead;
        if job.waits_for_permit {
            waiters.insert(rank, now + MAX_WAIT);
            return Some(now + MAX_WAIT);
        }
        job.task = Task::JoinBacklog;
        None
    }

    /// Gives a job a permit, if it needs one.
    pub(super) fn start(&mut self, job: &mut Job) -> Option<Permit> {
        let route = &mut self.routes[job.concurrency_limit()?];
        job.waits_for_permit = false;
        route.waiters.remove(&(job.class.priority, job.arrival));
        Some(Permit {
            _ref: Arc::clone(&route.permits),
        })
    }

    pub(super) fn finish(&mut self, limit_index: usize, elapsed: Duration) {
        let estimate = &mut self.routes[limit_index].run_duration;
        *estimate = elapsed.max((7 * *estimate + elapsed) / 8);
    }

    /// Returns how many of a route's jobs are worth having in memory, beyond those that run.
    pub(crate) fn runs_soon(&self, limit_index: usize) -> usize {
        self.routes[limit_index].runs_in(DEQUEUE_WINDOW).min(MAX_WAITERS / 2)
    }

    /// Removes the next job from the wait list of a concurrency limit. Returns the deadline of its wait and its arrival
    /// number, which together are its key in the scheduler's `delayed` map.
    pub(super) fn next_waiter(&mut self, limit_index: usize) -> Option<(Instant, u64)> {
        let ((_, arrival), end) = self.routes[limit_index].waiters.pop_first()?;
        Some((end, arrival))
    }
}

impl LimitState {
    fn is_full(&self) -> bool {
        Arc::strong_count(&self.permits) > self.max_running
    }

    /// Estimates how many runs the route can complete within `time`. Returns zero if a single run takes longer, or the
    /// run time is unknown.
    fn runs_in(&self, time: Duration) -> usize {
        let rounds = time.as_micros().checked_div(self.run_duration.as_micros());
        (self.max_running).saturating_mul(usize::try_from(rounds.unwrap_or(0)).unwrap_or(usize::MAX))
    }
}
