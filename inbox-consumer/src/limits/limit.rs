//! [`RateLimit`]: one process's local state for a rate limit.
//!
//! Each run of a message consumes a *permit*, which the process acquires from a row shared by all processes. A message
//! that gets no permit waits in one of two places:
//!
//! - For a short wait, the message stays in memory, and we *reserve* a start time for it.
//! - For a long wait, the message goes to the *backlog*, the limit's queue in the store. A background task makes those
//!   messages due again when the limit has capacity.

use std::time::Duration;

use inbox_core::Result;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::bucket::{AcquireResult, SharedBucket};
use crate::engine::options::YEAR;
use crate::engine::options::rate::Rate;
use crate::engine::store::AnyInbox;
use crate::stored_texts::limit_reason;

/// Unused rate limit permits expire this long after they were acquired, so that a process cannot save them up for a
/// burst.
///
/// The public docs promise a burst of at most 0.3 seconds' worth of runs. That figure is the sum of this value and the
/// two constants `MAX_SHARE_WINDOW` and `MAX_CREDIT` in `bucket.rs`.
const GRANT_TTL: Duration = Duration::from_millis(150);

/// Roughly how long a throttled message may wait in memory. For a longer wait, it goes to the store.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Roughly how many throttled messages may wait in memory. Further messages wait in the store.
const MAX_WAITERS: u32 = 500;

/// Multiplies the allowed in-memory wait for a throttled message that has already queued in the store. Sending that
/// message back to the store would put it at the end of the queue again.
const BACKLOG_WAIT_FACTOR: u32 = 3;

/// Limits how far a pause from `Error::hold_back` pushes back the due time of a stored message. Even if a handler asks
/// for an excessively long pause, the message becomes due after about this long and is checked against the limit again.
pub(super) const MAX_HOLD_FALLBACK: Duration = Duration::from_secs(60 * 60);

/// Limits a pause from `Error::hold_back` if we failed to write the pause to the store. Operators can neither see nor
/// end a pause that exists only in memory, so we cut it short. A handler can then request it again.
const MAX_LOCAL_HOLD: Duration = Duration::from_secs(60);

/// After a store error, how long to wait before asking the store again whether the rate limit allows more runs.
pub(super) const ERROR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Where a message has already waited for its rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waited {
    /// The message has not waited yet.
    NotYet,
    /// The message has already waited, usually in memory for a start time that the rate limit assigned to it.
    InProcess,
    /// The message has waited in the store, in this limit's queue of throttled messages.
    InBacklog,
}

/// Where and how long a throttled message must wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    InProcess(Instant),
    /// Wait in the store. Normally, a consumer makes the message due as soon as the rate limit has capacity. If no
    /// consumer does, the message becomes due by itself after this delay.
    InStore(Duration),
}

pub(super) struct RateLimit {
    pub(super) bucket: SharedBucket,
    /// The error text stored on messages that wait in the store for this limit. We search for this text to find the
    /// limit's [backlog](crate::engine::backlog).
    pub(super) reason: String,
    state: Mutex<State>,
}

struct State {
    /// How many permits this process acquired from the store last time. One permit allows one run.
    granted: u32,
    /// How many of the acquired permits are still unused.
    remaining: u32,
    /// When the unused permits expire.
    valid_until: Instant,
    next_acquire: Instant,
    /// The end of a pause from `Error::hold_back` that we failed to write to the store. That pause applies only to this
    /// process.
    local_hold_until: Instant,
    /// The latest start time assigned to a throttled message. The next throttled message is scheduled one interval
    /// after this time, so that waiting messages start at the limit's rate.
    last_reserved_run: Option<Instant>,
    /// The due time of the last throttled message that this process sent to the store. The next such message is due at
    /// least one interval later. If no consumer wakes these messages early, they then still return at the limit's rate.
    last_fallback: Option<Instant>,
    /// Whether we believe that messages are waiting for this limit in the store.
    has_backlog: bool,
    /// Set when this process sends a throttled message to the store or gets one back, which suggests that more are
    /// waiting there. [`RateLimit::spare_capacity`] reads and clears this flag.
    has_seen_backlog: bool,
    has_warned: bool,
}

/// The room that this process has for throttled messages that are waiting in the store.
pub(super) struct SpareCapacity {
    /// How many messages this process can accept now.
    pub(super) messages: u32,
    /// Whether this process has recently sent a throttled message to the store or got one back.
    pub(super) has_seen_backlog: bool,
}

impl RateLimit {
    pub(super) fn new(scope: String, rate: Rate) -> Result<Self> {
        let (interval, now) = (rate.interval(&scope)?, Instant::now());
        Ok(Self {
            reason: limit_reason(&scope),
            bucket: SharedBucket::new(scope, interval)?,
            state: Mutex::new(State {
                granted: 1,
                remaining: 1,
                valid_until: now,
                next_acquire: now,
                local_hold_until: now,
                last_reserved_run: None,
                last_fallback: None,
                has_backlog: false,
                has_seen_backlog: false,
                has_warned: false,
            }),
        })
    }

    /// Returns `None` if the message may run now, and counts that run against the limit. Otherwise, returns how the
    /// message must wait.
    ///
    /// While throttled messages are queued in the store, a new message joins that queue instead of overtaking them.
    pub(super) async fn check(&self, home: Option<&AnyInbox>, waited: Waited) -> Option<Wait> {
        let mut state = self.state.lock().await;
        state.has_seen_backlog |= waited == Waited::InBacklog;
        let is_behind_backlog = waited == Waited::NotYet && state.has_backlog;
        if !is_behind_backlog && self.try_consume(&mut state, home).await {
            return None;
        }
        let now = Instant::now();
        let (first, run_at) = (state.next_acquire.max(now), self.next_free_run(&state, now));
        let wait_factor = if waited == Waited::InBacklog {
            BACKLOG_WAIT_FACTOR
        } else {
            1
        };
        if !is_behind_backlog && first <= now + MAX_WAIT && run_at <= first + self.max_wait() * wait_factor {
            state.last_reserved_run = Some(run_at);
            return Some(Wait::InProcess(run_at));
        }
        let first_fallback = run_at.min(now + MAX_HOLD_FALLBACK);
        let fallback = state
            .last_fallback
            .map_or(first_fallback, |last| first_fallback.max(last + self.bucket.interval));
        let fallback = fallback.min(now + 10 * YEAR);
        state.last_fallback = Some(fallback);
        state.mark_backlog();
        Some(Wait::InStore(fallback - now))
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
    pub(super) async fn has_long_wait(&self) -> bool {
        Instant::now() + MAX_WAIT < self.state.lock().await.next_acquire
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
        state.next_acquire = state.next_acquire.max(now + delay);
        state.mark_backlog();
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
        let mut state = self.state.lock().await;
        state.next_acquire = next_acquire.max(state.local_hold_until);
    }

    /// Returns how far ahead this process loads throttled messages from the store.
    ///
    /// For example, with a window of 500 ms at 100 runs per second, we load 50 messages at a time. We load the next 50
    /// once the messages in memory are all scheduled to start within 500 ms.
    pub(super) fn refill_window(&self) -> Duration {
        self.max_wait() / 2
    }

    /// Returns how many throttled messages this process can load from the store now. Returns `None` if one more message
    /// could not start soon, meaning within [`refill_window`](Self::refill_window).
    pub(super) async fn spare_capacity(&self) -> Option<SpareCapacity> {
        let mut state = self.state.lock().await;
        let now = Instant::now();
        (self.next_free_run(&state, now) <= now + self.refill_window()).then(|| SpareCapacity {
            messages: self.bucket.runs_in(self.refill_window()),
            has_seen_backlog: std::mem::take(&mut state.has_seen_backlog),
        })
    }

    /// Records whether throttled messages are probably still waiting in the store. The caller assumes so if its last
    /// search of the store found as many messages as it asked for.
    pub(super) async fn set_has_backlog(&self, has_backlog: bool) {
        let mut state = self.state.lock().await;
        state.has_backlog = has_backlog;
        if !has_backlog {
            state.last_fallback = None;
        }
    }

    /// Consumes a permit, acquiring more from the store if needed. Returns `false` if none is available, including when
    /// the store is unreachable.
    async fn try_consume(&self, state: &mut State, home: Option<&AnyInbox>) -> bool {
        let now = Instant::now();
        if state.remaining > 0 && now < state.valid_until {
            state.remaining -= 1;
            return true;
        }
        if now < state.next_acquire {
            return false;
        }
        let Some(home) = home else {
            state.next_acquire = now + ERROR_RETRY_DELAY;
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
        state.next_acquire = now + delay.min(YEAR);
        matches!(result, Ok(AcquireResult::Granted(_)))
    }

    /// Returns the earliest time at which one more message could start, after the throttled messages that already have
    /// a start time.
    fn next_free_run(&self, state: &State, now: Instant) -> Instant {
        let after_last = state
            .last_reserved_run
            .filter(|last| now < *last)
            .map(|last| last + self.bucket.interval);
        state.next_acquire.max(after_last.unwrap_or(now))
    }

    fn max_wait(&self) -> Duration {
        MAX_WAIT.min(self.bucket.interval * MAX_WAITERS)
    }
}

impl State {
    const fn mark_backlog(&mut self) {
        self.has_backlog = true;
        self.has_seen_backlog = true;
    }
}
