//! [`ConcurrencyLimiter`]: lets only so many messages of a route run at once.
//!
//! A job that finds its route full becomes a *waiter*: it is delayed until a permit is free, or for a second. If there are too many
//! waiters, or that second has passed, it joins the route's [backlog](crate::engine::backlog) in the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::job::{BatchLimit, Job, Task, WaitLocation};
use crate::engine::options::policy::ConcurrencyLimit;

const MAX_WAIT: Duration = Duration::from_secs(1);
const MAX_WAITERS: usize = 500;

/// A page from the backlog lasts a fast route this long. A slow one gets only as many messages as it has free permits.
const REFILL_WINDOW: Duration = Duration::from_millis(100);

/// Messages that have not come this long after a refill may have gone to another process.
const REFILL_ARRIVAL_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct ConcurrencyLimiter {
    routes: Vec<LimitState>,
    /// Without pending messages in the store, all jobs wait here.
    pub(crate) has_store: bool,
}

struct LimitState {
    max_running: usize,
    reason: String,
    /// Each [`Permit`] has a copy.
    permits: Arc<()>,
    /// When each wait ends, by the arrival of its job. That job may have left.
    waiters: BTreeMap<u64, Instant>,
    /// The recent time per run, or zero if that is unknown.
    run_duration: Duration,
    /// Whether messages are thought to wait in the store.
    has_backlog: bool,
    /// Whether the last message could have waited here. If not, more than the free permits would only go back.
    can_wait: bool,
    /// How many messages were made due and have not come yet, and until when they are expected.
    expected: Option<(usize, Instant)>,
}

/// Counts towards a cap until it is dropped.
pub(crate) struct Permit {
    _ref: Arc<()>,
}

/// What a route can do with messages from its backlog.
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

    /// A job that runs alone waits for all others anyway, and would lose that mark in the backlog.
    pub(super) fn is_full(&self, job: &Job) -> bool {
        let limit_index = job.concurrency_limit().filter(|_| job.batch_limit != BatchLimit::Alone);
        limit_index
            .is_some_and(|limit_index| self.routes[limit_index].running() >= self.routes[limit_index].max_running)
    }

    pub(crate) fn is_any_full(&self) -> bool {
        self.routes.iter().any(|route| route.running() >= route.max_running)
    }

    /// Decides for a job whose route is full. Returns the end of its wait, or else gives it the task to join the backlog.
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

    /// Ends the oldest wait. Returns when it would have ended, and the arrival of its job.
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

    /// Notes a refill of so many messages.
    pub(crate) fn record_refill_start(&mut self, limit_index: usize, messages: usize, now: Instant) {
        let route = &mut self.routes[limit_index];
        let earlier = route.expected.map_or(0, |(count, _)| count);
        route.expected = Some((earlier + messages, now + REFILL_ARRIVAL_TIMEOUT));
    }

    /// Notes how many fewer messages the backlog had.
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

    /// Returns the number of waiters at which this job goes to the backlog instead. A new one does not overtake the backlog.
    fn max_waiters_for(&self, job: &Job) -> usize {
        if job.stored_error().waits_for(&self.reason) || job.has_reserved_run() {
            MAX_WAITERS
        } else if self.has_backlog {
            0
        } else {
            self.runs_in(MAX_WAIT / 2).max(self.max_running).min(MAX_WAITERS)
        }
    }

    /// Returns how many runs end within a time, if a single one is shorter.
    fn runs_in(&self, time: Duration) -> usize {
        let rounds = time.as_micros().checked_div(self.run_duration.as_micros()).unwrap_or(0);
        self.max_running
            .saturating_mul(usize::try_from(rounds).unwrap_or(usize::MAX))
    }
}
