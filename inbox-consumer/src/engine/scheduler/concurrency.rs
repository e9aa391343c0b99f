//! [`ConcurrencyLimiter`]: limits how many messages of a route run at once.
//!
//! A running job holds one of its route's *permits*. If no permit is free:
//!
//! 1. The job waits in memory for up to a second. We call it a *waiter*.
//! 2. If the second passes, or there are too many waiters, the job moves to the store. The messages that wait there are
//!    the route's [backlog](crate::engine::backlog).
//! 3. When the route has room again, a *refill* request makes some backlog messages available to dequeue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::job::{BatchLimit, Job, Task, WaitLocation};
use crate::engine::options::policy::ConcurrencyLimit;

const MAX_WAIT: Duration = Duration::from_secs(1);
const MAX_WAITERS: usize = 500;

/// When we bring back messages that wait in the store for a route's concurrency limit, we ask for enough to keep the
/// route busy for this long. If a single run takes longer, we ask only for as many as can start now.
const REFILL_WINDOW: Duration = Duration::from_millis(100);

/// After we make waiting messages in the store available to dequeue, we reserve room for them for this long. If they
/// have not arrived by then, another process has probably dequeued them.
const REFILL_ARRIVAL_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct ConcurrencyLimiter {
    routes: Vec<LimitState>,
    /// Whether jobs that exceed a limit can be moved to the store to wait there. If not, they all wait in memory.
    pub(crate) has_store: bool,
}

struct LimitState {
    max_running: usize,
    reason: String,
    /// Each [`Permit`] holds a clone, so the reference count gives the number of running jobs.
    permits: Arc<()>,
    /// The jobs that wait in memory for this limit, as a map from arrival number to the deadline of the wait. An entry
    /// may be stale, because its job may have left the scheduler.
    waiters: BTreeMap<u64, Instant>,
    /// A moving estimate of the time per run, or zero if unknown.
    run_duration: Duration,
    /// Whether we believe that the store has messages that wait for this limit.
    has_backlog: bool,
    /// Whether the route's latest message was allowed to wait in memory. If not, we bring back only as many messages
    /// from the store as can start at once. Any more would go straight back to the store.
    can_wait: bool,
    /// The messages that we have made available in the store but not yet dequeued: their count, and the time at which
    /// we stop reserving room for them.
    expected: Option<(usize, Instant)>,
}

/// Counts toward a route's concurrency limit until dropped.
pub(crate) struct Permit {
    _ref: Arc<()>,
}

/// How many more messages a route has room for, and whether we believe that any are waiting in the store.
pub(crate) struct SpareCapacity {
    pub(crate) messages: usize,
    pub(crate) has_backlog: bool,
}

impl ConcurrencyLimiter {
    pub(super) fn new(limits: &[ConcurrencyLimit]) -> Self {
        let route = |limit: &ConcurrencyLimit| LimitState {
            max_running: limit.max_running,
            reason: limit.reason.clone(),
            permits: Arc::default(),
            waiters: BTreeMap::new(),
            run_duration: Duration::ZERO,
            has_backlog: false,
            can_wait: true,
            expected: None,
        };
        Self {
            routes: limits.iter().map(route).collect(),
            has_store: true,
        }
    }

    pub(super) fn record_arrival(&mut self, job: &Job) {
        let Some(limit_index) = job.concurrency_limit() else {
            return;
        };
        let route = &mut self.routes[limit_index];
        route.can_wait = job.effective_wait_location() != WaitLocation::Store;
        if job.stored_error().waits_for(&route.reason) {
            route.has_backlog = true;
            route.expect_fewer(1);
        }
    }

    /// Returns whether the job must wait because its route is at its concurrency limit.
    ///
    /// Always `false` for a job that must run alone because it may cause crashes. Such a job waits for all other jobs
    /// to finish anyway. If we moved it to the store to wait, we would forget that it must run alone.
    pub(super) fn is_full(&self, job: &Job) -> bool {
        let limit_index = job.concurrency_limit().filter(|_| job.batch_limit != BatchLimit::Alone);
        limit_index
            .is_some_and(|limit_index| self.routes[limit_index].running() >= self.routes[limit_index].max_running)
    }

    /// Returns how many more jobs may start under a concurrency limit.
    pub(crate) fn free_permits(&self, limit_index: usize) -> usize {
        let route = &self.routes[limit_index];
        route.max_running.saturating_sub(route.running())
    }

    pub(crate) fn is_any_full(&self) -> bool {
        self.routes.iter().any(|route| route.running() >= route.max_running)
    }

    /// Decides where a job waits while its route is at its concurrency limit:
    ///
    /// - In memory: returns the deadline of the wait.
    /// - In the store: sets the job's task to [`Task::JoinBacklog`] and returns `None`.
    pub(super) fn wait_or_backlog(&mut self, job: &mut Job, now: Instant) -> Option<Instant> {
        let limit_index = job.concurrency_limit()?;
        let route = &mut self.routes[limit_index];
        route.waiters.remove(&job.arrival);
        job.waits_for_permit = match job.effective_wait_location() {
            _ if !self.has_store => true,
            WaitLocation::Process => true,
            WaitLocation::Store => false,
            WaitLocation::Any => !job.waits_for_permit && route.waiters.len() < route.max_waiters_for(job),
        };
        if job.waits_for_permit {
            route.waiters.insert(job.arrival, now + MAX_WAIT);
            return Some(now + MAX_WAIT);
        }
        route.has_backlog = true;
        job.task = Task::JoinBacklog(route.reason.clone());
        None
    }

    /// Gives a job a permit, if it needs one.
    pub(super) fn start(&mut self, job: &mut Job) -> Option<Permit> {
        let limit_index = job.concurrency_limit()?;
        job.waits_for_permit = false;
        self.routes[limit_index].waiters.remove(&job.arrival);
        Some(Permit {
            _ref: Arc::clone(&self.routes[limit_index].permits),
        })
    }

    pub(super) fn finish(&mut self, limit_index: usize, elapsed: Duration) {
        let route = &mut self.routes[limit_index];
        route.run_duration = elapsed.max((7 * route.run_duration + elapsed) / 8);
    }

    /// Removes the oldest job from the wait list of a concurrency limit. Returns the deadline of its wait and its
    /// arrival number, which together are its key in the scheduler's `delayed` map.
    pub(super) fn next_waiter(&mut self, limit_index: usize) -> Option<(Instant, u64)> {
        let (arrival, end) = self.routes[limit_index].waiters.pop_first()?;
        Some((end, arrival))
    }

    pub(crate) fn spare_capacity(&mut self, limit_index: usize, now: Instant) -> SpareCapacity {
        let route = &mut self.routes[limit_index];
        route.waiters.retain(|_, end| now < *end);
        route.expected.take_if(|(_, until)| *until <= now);
        let present = route.running() + route.waiters.len() + route.expected.map_or(0, |(count, _)| count);
        let page = if route.can_wait {
            route.runs_in(REFILL_WINDOW).min(MAX_WAITERS / 2)
        } else {
            0
        };
        let messages = route.max_running.saturating_add(page).saturating_sub(present);
        SpareCapacity {
            messages: if messages > page / 2 { messages } else { 0 },
            has_backlog: route.has_backlog,
        }
    }

    /// Reserves room for `messages` waiting messages that we are asking the store to make available.
    pub(crate) fn record_refill_start(&mut self, limit_index: usize, messages: usize, now: Instant) {
        let route = &mut self.routes[limit_index];
        let earlier = route.expected.map_or(0, |(count, _)| count);
        route.expected = Some((earlier + messages, now + REFILL_ARRIVAL_TIMEOUT));
    }

    /// Records that the store had `shortfall` fewer waiting messages than we asked for.
    pub(crate) fn record_refill_end(&mut self, limit_index: usize, shortfall: usize) {
        let route = &mut self.routes[limit_index];
        route.has_backlog = shortfall == 0;
        route.expect_fewer(shortfall);
    }
}

impl LimitState {
    fn running(&self) -> usize {
        Arc::strong_count(&self.permits) - 1
    }

    const fn expect_fewer(&mut self, messages: usize) {
        if let Some((expected, _)) = &mut self.expected {
            *expected = expected.saturating_sub(messages);
        }
    }

    /// Returns how many jobs may wait in memory before `job` has to wait in the store instead.
    ///
    /// For a new message, this is zero while older messages wait in the store. Otherwise, it would overtake them.
    fn max_waiters_for(&self, job: &Job) -> usize {
        if job.stored_error().waits_for(&self.reason) || job.has_reserved_run() {
            MAX_WAITERS
        } else if self.has_backlog {
            0
        } else {
            self.runs_in(MAX_WAIT / 2).max(self.max_running).min(MAX_WAITERS)
        }
    }

    /// Estimates how many runs the route can complete within `time`. Returns zero if a single run takes longer, or the
    /// run time is unknown.
    fn runs_in(&self, time: Duration) -> usize {
        let rounds = time.as_micros().checked_div(self.run_duration.as_micros()).unwrap_or(0);
        self.max_running
            .saturating_mul(usize::try_from(rounds).unwrap_or(usize::MAX))
    }
}
