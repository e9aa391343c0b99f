//! [`Caps`]: lets only so many messages of a route run at once.
//!
//! A job that finds its route full becomes a *waiter*: it is delayed until a permit is free, or for a second. If there are too many
//! waiters, or that second has passed, it joins the route's [backlog](crate::engine::backlog) in the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::job::{BatchLimit, Job, Place, Task};
use crate::engine::options::policy::Cap;

const LONGEST_WAIT: Duration = Duration::from_secs(1);
const MOST_WAITERS: usize = 500;

/// A page from the backlog lasts a fast route this long. A slow one gets only as many messages as it has free permits.
const SUPPLY: Duration = Duration::from_millis(100);

/// Messages that have not come this long after a refill may have gone to another process.
const WAY_FROM_THE_STORE: Duration = Duration::from_millis(250);

pub(crate) struct Caps {
    routes: Vec<CapState>,
    /// Without pending messages in the store, all jobs wait here.
    pub(crate) has_store: bool,
}

struct CapState {
    most: usize,
    reason: String,
    /// Each [`Permit`] has a copy.
    permits: Arc<()>,
    /// When each wait ends, by the arrival of its job. That job may have left.
    waiters: BTreeMap<u64, Instant>,
    /// The recent time per run, or zero if that is unknown.
    per_run: Duration,
    /// Whether messages are thought to wait in the store.
    has_backlog: bool,
    /// Whether the last message could have waited here. If not, more than the free permits would only go back.
    can_wait: bool,
    /// How many messages were made due and have not come yet, and until when they are expected.
    expected: Option<(usize, Instant)>,
}

/// Counts towards a cap until it is dropped.
pub(crate) struct Permit {
    _copy: Arc<()>,
}

/// What a route can do with messages from its backlog.
pub(crate) struct Room {
    pub(crate) messages: usize,
    pub(crate) has_backlog: bool,
}

impl Caps {
    pub(super) fn new(caps: &[Cap]) -> Self {
        let route = |cap: &Cap| CapState {
            most: cap.most,
            reason: cap.reason.clone(),
            permits: Arc::default(),
            waiters: BTreeMap::new(),
            per_run: Duration::ZERO,
            has_backlog: false,
            can_wait: true,
            expected: None,
        };
        Self {
            routes: caps.iter().map(route).collect(),
            has_store: true,
        }
    }

    pub(super) fn arrive(&mut self, job: &Job) {
        let Some(cap) = job.cap() else { return };
        let route = &mut self.routes[cap];
        route.can_wait = job.waits_in() != Place::Store;
        if job.stored_error().waits_for(&route.reason) {
            route.has_backlog = true;
            route.expect_fewer(1);
        }
    }

    /// A job that runs alone waits for all others anyway, and would lose that mark in the backlog.
    pub(super) fn is_full(&self, job: &Job) -> bool {
        let cap = job.cap().filter(|_| job.batch_limit != BatchLimit::Alone);
        cap.is_some_and(|cap| self.routes[cap].running() >= self.routes[cap].most)
    }

    pub(crate) fn is_any_full(&self) -> bool {
        self.routes.iter().any(|route| route.running() >= route.most)
    }

    /// Decides for a job whose route is full. Returns the end of its wait, or else gives it the task to join the backlog.
    pub(super) fn make_wait(&mut self, job: &mut Job, now: Instant) -> Option<Instant> {
        let cap = job.cap()?;
        let route = &mut self.routes[cap];
        route.waiters.remove(&job.arrival);
        job.waits_for_cap = match job.waits_in() {
            _ if !self.has_store => true,
            Place::Process => true,
            Place::Store => false,
            Place::Any => !job.waits_for_cap && route.waiters.len() < route.most_waiters_for(job),
        };
        if job.waits_for_cap {
            route.waiters.insert(job.arrival, now + LONGEST_WAIT);
            return Some(now + LONGEST_WAIT);
        }
        route.has_backlog = true;
        job.task = Task::JoinBacklog(route.reason.clone());
        None
    }

    /// Gives a job a permit, if it needs one.
    pub(super) fn start(&mut self, job: &mut Job) -> Option<Permit> {
        let cap = job.cap()?;
        job.waits_for_cap = false;
        self.routes[cap].waiters.remove(&job.arrival);
        Some(Permit {
            _copy: Arc::clone(&self.routes[cap].permits),
        })
    }

    pub(super) fn finish(&mut self, cap: usize, took: Duration) {
        let route = &mut self.routes[cap];
        route.per_run = took.max((7 * route.per_run + took) / 8);
    }

    /// Ends the oldest wait. Returns when it would have ended, and the arrival of its job.
    pub(super) fn next_waiter(&mut self, cap: usize) -> Option<(Instant, u64)> {
        let (arrival, end) = self.routes[cap].waiters.pop_first()?;
        Some((end, arrival))
    }

    pub(crate) fn room(&mut self, cap: usize, now: Instant) -> Room {
        let route = &mut self.routes[cap];
        route.waiters.retain(|_, end| now < *end);
        route.expected.take_if(|(_, until)| *until <= now);
        let present = route.running() + route.waiters.len() + route.expected.map_or(0, |(count, _)| count);
        let page = if route.can_wait {
            route.runs_in(SUPPLY).min(MOST_WAITERS / 2)
        } else {
            0
        };
        let messages = route.most.saturating_add(page).saturating_sub(present);
        Room {
            messages: if messages > page / 2 { messages } else { 0 },
            has_backlog: route.has_backlog,
        }
    }

    /// Notes a refill of so many messages.
    pub(crate) fn refilling(&mut self, cap: usize, messages: usize, now: Instant) {
        let route = &mut self.routes[cap];
        let earlier = route.expected.map_or(0, |(count, _)| count);
        route.expected = Some((earlier + messages, now + WAY_FROM_THE_STORE));
    }

    /// Notes how many fewer messages the backlog had.
    pub(crate) fn refilled(&mut self, cap: usize, missing: usize) {
        let route = &mut self.routes[cap];
        route.has_backlog = missing == 0;
        route.expect_fewer(missing);
    }
}

impl CapState {
    fn running(&self) -> usize {
        Arc::strong_count(&self.permits) - 1
    }

    const fn expect_fewer(&mut self, messages: usize) {
        if let Some((expected, _)) = &mut self.expected {
            *expected = expected.saturating_sub(messages);
        }
    }

    /// Returns the number of waiters at which this job goes to the backlog instead. A new one does not overtake the backlog.
    fn most_waiters_for(&self, job: &Job) -> usize {
        if job.stored_error().waits_for(&self.reason) || job.has_awaited_its_turn() {
            MOST_WAITERS
        } else if self.has_backlog {
            0
        } else {
            self.runs_in(LONGEST_WAIT / 2).max(self.most).min(MOST_WAITERS)
        }
    }

    /// Returns how many runs end within a time, if a single one is shorter.
    fn runs_in(&self, time: Duration) -> usize {
        let rounds = time.as_micros().checked_div(self.per_run.as_micros()).unwrap_or(0);
        self.most.saturating_mul(usize::try_from(rounds).unwrap_or(usize::MAX))
    }
}
