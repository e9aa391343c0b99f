//! [`Caps`]: lets only so many messages of a route run at once.
//!
//! A job that finds its route full gets a *seat*: it is delayed until a place is free, or for a second. If the seats are taken, or
//! that second has passed, it joins the route's [line](crate::engine::backlog) in the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::job::{Company, Job, Task};
use crate::engine::options::policy::Cap;

const LONGEST_WAIT: Duration = Duration::from_secs(1);
const MOST_SEATS: usize = 500;

/// A page from the line lasts a fast route this long. A slow one gets only as many messages as it has free places.
const SUPPLY: Duration = Duration::from_millis(100);

/// Messages that have not come this long after their call may have gone to another process.
const WAY_FROM_THE_STORE: Duration = Duration::from_millis(250);

pub(crate) struct Caps {
    routes: Vec<Route>,
    /// Without pending messages in the store, all jobs wait here.
    pub(crate) has_store: bool,
}

struct Route {
    most: usize,
    reason: String,
    /// Each [`Permit`] has a copy.
    places: Arc<()>,
    /// When each seat ends, by the arrival of its job. That job may have left.
    seats: BTreeMap<u64, Instant>,
    /// The recent time per run, or zero if that is unknown.
    per_run: Duration,
    /// Whether messages are thought to wait in the store.
    has_line: bool,
    /// How many messages were called and have not come yet, and until when they are expected.
    expected: Option<(usize, Instant)>,
}

/// Counts towards a cap until it is dropped.
pub(crate) struct Permit {
    _copy: Arc<()>,
}

/// What a route can do with messages from its line.
pub(crate) struct Room {
    pub(crate) messages: usize,
    pub(crate) has_line: bool,
}

impl Caps {
    pub(super) fn new(caps: &[Cap]) -> Self {
        let route = |cap: &Cap| Route {
            most: cap.most,
            reason: cap.reason.clone(),
            places: Arc::default(),
            seats: BTreeMap::new(),
            per_run: Duration::ZERO,
            has_line: false,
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
        if job.pending.error == route.reason {
            route.has_line = true;
            route.expect_fewer(1);
        }
    }

    /// A job that runs alone waits for all others anyway, and would lose that mark in the line.
    pub(super) fn is_full(&self, job: &Job) -> bool {
        let cap = job.cap().filter(|_| job.company != Company::Alone);
        cap.is_some_and(|cap| self.routes[cap].running() >= self.routes[cap].most)
    }

    /// Decides for a job whose route is full. Returns the end of its seat, or else gives it the task to join the line.
    pub(super) fn turn_away(&mut self, job: &mut Job, now: Instant) -> Option<Instant> {
        let cap = job.cap()?;
        let route = &mut self.routes[cap];
        route.seats.remove(&job.arrival);
        // The store would not keep the result of its step.
        let must_stay = !self.has_store || job.prepared.is_some();
        job.is_seated = must_stay || (!job.is_seated && route.seats.len() < route.seats_for(job));
        if job.is_seated {
            route.seats.insert(job.arrival, now + LONGEST_WAIT);
            return Some(now + LONGEST_WAIT);
        }
        route.has_line = true;
        job.task = Task::JoinLine(route.reason.clone());
        None
    }

    /// Gives a job a place, if it needs one.
    pub(super) fn start(&mut self, job: &mut Job) -> Option<Permit> {
        let cap = job.cap()?;
        job.is_seated = false;
        self.routes[cap].seats.remove(&job.arrival);
        Some(Permit {
            _copy: Arc::clone(&self.routes[cap].places),
        })
    }

    pub(super) fn finish(&mut self, cap: usize, took: Duration) {
        let route = &mut self.routes[cap];
        route.per_run = took.max((7 * route.per_run + took) / 8);
    }

    /// Ends the oldest seat. Returns when it would have ended, and the arrival of its job.
    pub(super) fn next_seat(&mut self, cap: usize) -> Option<(Instant, u64)> {
        let (arrival, end) = self.routes[cap].seats.pop_first()?;
        Some((end, arrival))
    }

    pub(crate) fn room(&mut self, cap: usize, now: Instant) -> Room {
        let route = &mut self.routes[cap];
        route.seats.retain(|_, end| now < *end);
        route.expected.take_if(|(_, until)| *until <= now);
        let present = route.running() + route.seats.len() + route.expected.map_or(0, |(count, _)| count);
        let page = route.runs_in(SUPPLY).min(MOST_SEATS / 2);
        let messages = route.most.saturating_add(page).saturating_sub(present);
        Room {
            messages: if messages > page / 2 { messages } else { 0 },
            has_line: route.has_line,
        }
    }

    /// Notes a call for so many messages.
    pub(crate) fn calling(&mut self, cap: usize, messages: usize, now: Instant) {
        let route = &mut self.routes[cap];
        let earlier = route.expected.map_or(0, |(count, _)| count);
        route.expected = Some((earlier + messages, now + WAY_FROM_THE_STORE));
    }

    /// Notes how many fewer messages the line had.
    pub(crate) fn called(&mut self, cap: usize, missing: usize) {
        let route = &mut self.routes[cap];
        route.has_line = missing == 0;
        route.expect_fewer(missing);
    }
}

impl Route {
    fn running(&self) -> usize {
        Arc::strong_count(&self.places) - 1
    }

    const fn expect_fewer(&mut self, messages: usize) {
        if let Some((expected, _)) = &mut self.expected {
            *expected = expected.saturating_sub(messages);
        }
    }

    /// Returns how many seats may be taken before this job gets none. A new one does not overtake the line.
    fn seats_for(&self, job: &Job) -> usize {
        if job.pending.error == self.reason || job.is_in_line {
            MOST_SEATS
        } else if self.has_line {
            0
        } else {
            self.runs_in(LONGEST_WAIT / 2).max(self.most).min(MOST_SEATS)
        }
    }

    /// Returns how many runs end within a time, if a single one is shorter.
    fn runs_in(&self, time: Duration) -> usize {
        let rounds = time.as_micros().checked_div(self.per_run.as_micros()).unwrap_or(0);
        self.most.saturating_mul(usize::try_from(rounds).unwrap_or(usize::MAX))
    }
}
