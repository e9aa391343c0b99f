//! [`RateLimit`]: one process's local state for a rate limit.
//!
//! Each run of a message consumes a *permit*, which the process acquires from a row shared by all processes. A message
//! that gets no permit waits in one of two places:
//!
//! - For a short wait, the message stays in memory, and we *reserve* a start time for it.
//! - For a long wait, the message goes to its route's [backlog](crate::engine::options::policy::LimitedRoute) in the store.

use std::time::Duration;

use inbox_core::Result;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::bucket::{AcquireResult, SharedBucket};
use crate::engine::options::YEAR;
use crate::engine::options::rate::Rate;
use crate::engine::store::AnyInbox;

/// Unused rate limit permits expire this long after they were acquired, so that a process cannot save them up for a
/// burst.
///
/// The public docs promise a burst of at most 0.3 seconds' worth of runs. That figure is the sum of this value and the
/// two constants `MAX_SHARE_WINDOW` and `MAX_CREDIT` in `bucket.rs`.
const GRANT_TTL: Duration = Duration::from_millis(150);

/// A throttled message may wait in memory if the limit allows a run within this time, and the messages that already wait
/// there take at most half as long. Those messages also delay one of a higher priority.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Roughly how many throttled messages may wait in memory. Further messages wait in the store.
const MAX_WAITERS: u32 = 500;

/// Multiplies the allowed in-memory wait for a throttled message that has already queued in the store. Sending that
/// message back to the store would put it at the end of the queue again.
const BACKLOG_WAIT_FACTOR: u32 = 4;

/// We dequeue as many messages as the limit allows in this time, once it allows a run within that time. This must exceed
/// the main loop's tick, or the limit would not be fully used.
const DEQUEUE_WINDOW: Duration = Duration::from_millis(200);

/// Limits a pause from `Error::hold_back` if we failed to write the pause to the store. Operators can neither see nor
/// end a pause that exists only in memory, so we cut it short. A handler can then request it again.
const MAX_LOCAL_HOLD: Duration = Duration::from_secs(60);

/// After a store error, how long to wait before asking the store again whether the rate limit allows more runs.
pub(super) const ERROR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Where and how long a throttled message must wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    InProcess(Instant),
    InStore,
}

pub(super) struct RateLimit {
    pub(super) bucket: SharedBucket,
    /// When this process may next ask the store for permits. It is outside `state`, which stays locked during that
    /// request, so that the main loop can read it.
    next_acquire: parking_lot::Mutex<Instant>,
    state: Mutex<State>,
}

struct State {
    /// How many permits this process acquired from the store last time. One permit allows one run.
    granted: u32,
    /// How many of the acquired permits are still unused.
    remaining: u32,
    /// When the unused permits expire.
    valid_until: Instant,
    /// The end of a pause from `Error::hold_back` that we failed to write to the store. That pause applies only to this
    /// process.
    local_hold_until: Instant,
    /// The latest start time assigned to a throttled message. The next throttled message is scheduled one interval
    /// after this time, so that waiting messages start at the limit's rate.
    last_reserved_run: Option<Instant>,
    has_warned: bool,
}

impl RateLimit {
    pub(super) fn new(scope: String, rate: Rate) -> Result<Self> {
        let (interval, now) = (rate.interval(&scope)?, Instant::now());
        Ok(Self {
            next_acquire: parking_lot::Mutex::new(now),
            bucket: SharedBucket::new(scope, interval)?,
            state: Mutex::new(State {
                granted: 1,
                remaining: 1,
                valid_until: now,
                local_hold_until: now,
                last_reserved_run: None,
                has_warned: false,
            }),
        })
    }

    /// Returns `None` if the message may run now, and counts that run against the limit. Otherwise, returns how the
    /// message must wait.
    pub(super) async fn check(&self, home: Option<&AnyInbox>, is_from_backlog: bool) -> Option<Wait> {
        let mut state = self.state.lock().await;
        if self.try_consume(&mut state, home).await {
            return None;
        }
        let now = Instant::now();
        let (first, run_at) = (self.next_acquire().max(now), self.next_free_run(&state, now));
        let factor = if is_from_backlog { BACKLOG_WAIT_FACTOR } else { 1 };
        let max_queue = (MAX_WAIT / 2).min(self.bucket.interval * MAX_WAITERS);
        if first <= now + MAX_WAIT * factor && run_at <= first + max_queue * factor {
            state.last_reserved_run = Some(run_at);
            return Some(Wait::InProcess(run_at));
        }
        Some(Wait::InStore)
    }

    /// Like [`check`](Self::check), for a message that cannot wait in the store. Returns when it should try again.
    pub(super) async fn check_in_process(&self, home: Option<&AnyInbox>) -> Option<Instant> {
        let mut state = self.state.lock().await;
        if self.try_consume(&mut state, home).await {
            return None;
        }
        let now = Instant::now();
        let run_at = self.next_free_run(&state, now);
        // If the next free start time is far away, do not assign it to the message. Have the message ask again after
        // `MAX_WAIT` instead. The limit may free up sooner, for example if an operator ends a pause, and an assigned
        // time would not move.
        if now + MAX_WAIT < run_at {
            return Some(now + MAX_WAIT);
        }
        state.last_reserved_run = Some(run_at);
        Some(run_at)
    }

    /// Returns whether the limit is known to allow no run within [`MAX_WAIT`].
    pub(super) fn has_long_wait(&self) -> bool {
        Instant::now() + MAX_WAIT < self.next_acquire()
    }

    /// Returns how many runs the limit allows within [`DEQUEUE_WINDOW`].
    pub(super) fn runs_soon(&self) -> usize {
        if Instant::now() + DEQUEUE_WINDOW < self.next_acquire() {
            return 0;
        }
        self.bucket.runs_in(DEQUEUE_WINDOW).min(2 * MAX_WAITERS) as usize
    }

    /// Returns an unused permit to this process's local supply.
    pub(super) async fn refund(&self) {
        let mut state = self.state.lock().await;
        state.remaining = state.granted.min(state.remaining + 1);
    }

    /// Pauses all messages under this limit for `delay`, in every process, because a handler returned
    /// `Error::hold_back`. The caller must then send the message that the handler was processing to wait in the store.
    pub(super) async fn hold(&self, home: &AnyInbox, delay: Duration, reason: &str) {
        let mut state = self.state.lock().await;
        let (now, delay) = (Instant::now(), delay.min(YEAR));
        state.valid_until = now;
        self.set_next_acquire(self.next_acquire().max(now + delay));
        if let Err(error) = self.bucket.hold(home, delay, reason).await {
            state.local_hold_until = now + delay.min(MAX_LOCAL_HOLD);
            let (group, error) = (home.group(), format!("{error:#}"));
            tracing::warn!(
                code = "hold_not_shared",
                %group, error,
                help = "No messages are lost. Each instance pauses once that service throttles it too. If this \
                        repeats, fix the database error in `error`; `inbox check` tests the connection and privileges.",
                "could not store a handler's request to pause a rate limit, so other instances keep calling the \
                 throttled service"
            );
        }
    }

    /// Updates when this process may next ask the store for permits. `delay` is the time until permits are available,
    /// according to the row that all processes share.
    pub(super) async fn sync_next_acquire(&self, delay: Duration) {
        let next_acquire = Instant::now() + delay.min(YEAR);
        let state = self.state.lock().await;
        self.set_next_acquire(next_acquire.max(state.local_hold_until));
    }

    fn next_acquire(&self) -> Instant {
        *self.next_acquire.lock()
    }

    /// Call this while `state` is locked.
    fn set_next_acquire(&self, time: Instant) {
        *self.next_acquire.lock() = time;
    }

    /// Consumes a permit, acquiring more from the store if needed. Returns `false` if none is available, including when
    /// the store is unreachable.
    async fn try_consume(&self, state: &mut State, home: Option<&AnyInbox>) -> bool {
        let now = Instant::now();
        if state.remaining > 0 && now < state.valid_until {
            state.remaining -= 1;
            return true;
        }
        if now < self.next_acquire() {
            return false;
        }
        let Some(home) = home else {
            self.set_next_acquire(now + ERROR_RETRY_DELAY);
            return false;
        };
        // Ask for twice as many permits if we used up the last ones, and otherwise for only as many as we used. Unused
        // permits still count against the shared limit, so asking for too many would slow down other processes.
        let wanted = if state.remaining == 0 {
            2 * state.granted
        } else {
            state.granted - state.remaining
        };
        let runs = wanted.clamp(1, self.bucket.max_share());
        let result = self.bucket.acquire(home, runs).await;
        let now = Instant::now();
        let delay = match &result {
            Ok(AcquireResult::Granted(delay)) => {
                state.granted = runs;
                state.remaining = runs - 1;
                state.valid_until = now + GRANT_TTL;
                *delay
            }
            Ok(AcquireResult::Denied(delay)) => *delay,
            Err(error) if error.is_retryable() || state.has_warned => ERROR_RETRY_DELAY,
            Err(error) => {
                let (group, error) = (home.group(), format!("{error:#}"));
                tracing::error!(
                    code = "rate_limit_unreadable",
                    %group, error,
                    help = "Fix the cause in `error`, such as a missing table or privilege.",
                    "cannot read a rate limit from the database; its messages wait until this is fixed"
                );
                ERROR_RETRY_DELAY
            }
        };
        state.has_warned = result.as_ref().is_err_and(|error| !error.is_retryable());
        self.set_next_acquire(now + delay.min(YEAR));
        matches!(result, Ok(AcquireResult::Granted(_)))
    }

    /// Returns the earliest time at which one more message could start, after the throttled messages that already have
    /// a start time.
    fn next_free_run(&self, state: &State, now: Instant) -> Instant {
        let after_last = state
            .last_reserved_run
            .filter(|last| now < *last)
            .map(|last| last + self.bucket.interval);
        self.next_acquire().max(after_last.unwrap_or(now))
    }
}
