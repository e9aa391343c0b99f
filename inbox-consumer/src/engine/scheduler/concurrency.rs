//! [`ConcurrencyLimiter`]: limits how many messages of a route run at once.
//!
//! A job whose route is full becomes a *waiter*: it is delayed until a permit is free, for at most a second. If that
//! second passes, or there are too many waiters, the job moves to the route's [backlog](crate::engine::backlog) in the
//! store. A *refill* later makes backlog messages due again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::job::{BatchLimit, Job, Task, WaitLocation};
use crate::engine::options::policy::ConcurrencyLimit;

const MAX_WAIT: Duration = Duration::from_secs(1);
const MAX_WAITERS: usize = 500;

/// A refill from the backlog requests enough messages to keep a fast route busy for this long. A slow route gets only
/// one message per free permit.
const REFILL_WINDOW: Duration = Duration::from_millis(100);

/// How long we expect the messages that a refill made due. After that, another process has probably dequeued them.
const REFILL_ARRIVAL_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct ConcurrencyLimiter {
    routes: Vec<LimitState>,
    /// Whether the store supports pending messages. If not, there is no backlog and all jobs wait in memory.
    pub(crate) has_store: bool,
}

struct LimitState {
    max_running: usize,
    reason: String,
    /// Each [`Permit`] holds a clone, so the reference count gives the number of running jobs.
    permits: Arc<()>,
    /// The deadline of each waiter, keyed by its job's arrival number. An entry can outlive its job.
    waiters: BTreeMap<u64, Instant>,
    /// A moving estimate of the time per run, or zero if unknown.
    run_duration: Duration,
    /// Whether messages are thought to wait in the store.
    has_backlog: bool,
    /// Whether the route's latest message was allowed to wait in memory. If not, a refill requests only enough for the
    /// free permits, because any surplus would go straight back to the store.
    can_wait: bool,
    /// How many messages refills have made due that have not arrived yet, and when we stop expecting them.
    expected: Option<(usize, Instant)>,
}

/// Counts toward a route's concurrency limit until dropped.
pub(crate) struct Permit {
    _ref: Arc<()>,
}

/// How many messages a route can accept from its backlog, and whether the backlog is thought to have any.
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

    /// Returns whether the job's route is at its concurrency limit. A job that runs alone is exempt: it waits for all
    /// other jobs anyway, and would lose its isolation flag in the backlog.
    pub(super) fn is_full(&self, job: &Job) -> bool {
        let limit_index = job.concurrency_limit().filter(|_| job.batch_limit != BatchLimit::Alone);
        limit_index
            .is_some_and(|limit_index| self.routes[limit_index].running() >= self.routes[limit_index].max_running)
    }

    pub(crate) fn is_any_full(&self) -> bool {
        self.routes.iter().any(|route| route.running() >= route.max_running)
    }

    /// Handles a job whose route is full. Either registers the job as a waiter and returns its deadline, or sets its
    /// task to [`Task::JoinBacklog`] and returns `None`.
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

    /// Removes the oldest waiter, and returns its deadline and its job's arrival number.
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

    /// Records that a refill has requested `messages` messages from the backlog.
    pub(crate) fn record_refill_start(&mut self, limit_index: usize, messages: usize, now: Instant) {
        let route = &mut self.routes[limit_index];
        let earlier = route.expected.map_or(0, |(count, _)| count);
        route.expected = Some((earlier + messages, now + REFILL_ARRIVAL_TIMEOUT));
    }

    /// Records that a refill found `shortfall` fewer messages than it requested.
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

    /// Returns the number of waiters at which `job` goes to the backlog instead of waiting in memory. While a backlog
    /// exists, this is zero for new messages, so that they cannot overtake the backlog.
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
