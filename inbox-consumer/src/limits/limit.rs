//! [`RateLimit`]: one rate limit, as one process sees it.

use std::time::Duration;

use inbox_core::Result;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::bucket::{AcquireResult, SharedBucket};
use crate::engine::options::YEAR;
use crate::engine::options::rate::Rate;
use crate::engine::store::AnyInbox;
use crate::stored_texts::limit_reason;

/// Runs that have not begun this long after their draw are lost. This, the largest share and the row's credit are the burst.
const GRANT_TTL: Duration = Duration::from_millis(150);

/// Messages wait in the process for about this long at most, and only so many of them. Others go to the store.
const MAX_WAIT: Duration = Duration::from_secs(1);
const MAX_WAITERS: u32 = 500;

/// A message from the backlog may wait so many times as long, because it would return to the end of the backlog.
const BACKLOG_WAIT_FACTOR: u32 = 3;

/// A hold adds at most this to the fallback delay of a message, so that a far too long hold cannot hide the message.
pub(super) const MAX_HOLD_FALLBACK: Duration = Duration::from_secs(60 * 60);

/// Operators can neither see nor end a hold that could not be stored. After this time, a handler has to ask for it again.
const MAX_LOCAL_HOLD: Duration = Duration::from_secs(60);

/// The pause after a draw has failed.
pub(super) const ERROR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Where a message has waited for its limit so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waited {
    /// It has not waited yet.
    NotYet,
    /// It has waited for its turn already, usually in this process.
    InProcess,
    /// It has waited in the store.
    InBacklog,
}

/// Where and how long a message waits for its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    InProcess(Instant),
    /// With its fallback delay.
    InStore(Duration),
}

pub(super) struct RateLimit {
    pub(super) bucket: SharedBucket,
    /// The reason of its [backlog](crate::engine::backlog).
    pub(super) reason: String,
    state: Mutex<State>,
}

struct State {
    /// How many runs the last draw had, how many are left, and until when.
    granted: u32,
    remaining: u32,
    valid_until: Instant,
    next_acquire: Instant,
    /// The end of a hold that the row does not know of.
    local_hold_until: Instant,
    /// When the last message that waits here comes back. They come at the limit's rate.
    last_reserved_run: Option<Instant>,
    /// The same for the fallback times of those that this process has sent to the store.
    last_fallback: Option<Instant>,
    /// Whether messages are thought to wait in the store.
    has_backlog: bool,
    /// Whether a message has joined the backlog, or come from there, since [`RateLimit::spare_capacity`] has last said so.
    has_seen_backlog: bool,
    has_warned: bool,
}

/// What a process can do with messages from the store.
pub(super) struct SpareCapacity {
    pub(super) messages: u32,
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

    /// Uses up a run of a route's limit, or says how the message waits. A new one does not overtake the backlog.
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

    /// Like [`check`](Self::check), for a message that must stay in this process. Returns when it asks again.
    pub(super) async fn check_in_process(&self, home: Option<&AnyInbox>) -> Option<Instant> {
        let mut state = self.state.lock().await;
        if self.try_consume(&mut state, home).await {
            return None;
        }
        let now = Instant::now();
        let run_at = self.next_free_run(&state, now);
        // A later turn would not follow a change, such as the end of a hold.
        if now + MAX_WAIT < run_at {
            return Some(now + MAX_WAIT);
        }
        state.last_reserved_run = Some(run_at);
        Some(run_at)
    }

    /// Takes back a run that has not happened.
    pub(super) async fn refund(&self) {
        let mut state = self.state.lock().await;
        state.remaining = state.granted.min(state.remaining + 1);
    }

    /// Lets no process run anything for this long. The caller sends its message to the backlog.
    pub(super) async fn hold(&self, home: &AnyInbox, delay: Duration, reason: &str) {
        let mut state = self.state.lock().await;
        let (now, delay) = (Instant::now(), delay.min(YEAR));
        state.valid_until = now;
        state.next_acquire = state.next_acquire.max(now + delay);
        state.mark_backlog();
        if let Err(error) = self.bucket.hold(home, delay, reason).await {
            state.local_hold_until = now + delay.min(MAX_LOCAL_HOLD);
            let (group, error) = (home.group(), format!("{error:#}"));
            tracing::warn!(%group, error, "cannot hold the other processes back; they stop when they get the same answer");
        }
    }

    /// Notes the time until the next draw, as the row says it now.
    pub(super) async fn sync_next_acquire(&self, delay: Duration) {
        let next_acquire = Instant::now() + delay.min(YEAR);
        let mut state = self.state.lock().await;
        state.next_acquire = next_acquire.max(state.local_hold_until);
    }

    /// Returns the time that a page of messages from the store lasts. The next is made due when as much is left.
    pub(super) fn refill_window(&self) -> Duration {
        self.max_wait() / 2
    }

    /// Returns `None` unless the limit is about to have a run for which no message waits here.
    pub(super) async fn spare_capacity(&self) -> Option<SpareCapacity> {
        let mut state = self.state.lock().await;
        let now = Instant::now();
        (self.next_free_run(&state, now) <= now + self.refill_window()).then(|| SpareCapacity {
            messages: self.bucket.runs_in(self.refill_window()),
            has_seen_backlog: std::mem::take(&mut state.has_seen_backlog),
        })
    }

    /// Notes whether the backlog had enough messages for the room.
    pub(super) async fn set_has_backlog(&self, has_backlog: bool) {
        let mut state = self.state.lock().await;
        state.has_backlog = has_backlog;
        if !has_backlog {
            state.last_fallback = None;
        }
    }

    /// Uses up one run if there is one. Without an answer of the store, there is none.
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
        // Runs that this process does not use are lost to the others, so the share follows its demand.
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
                tracing::error!(%group, error, "cannot read the rate limit, so its messages wait");
                ERROR_RETRY_DELAY
            }
        };
        state.has_warned = result.as_ref().is_err_and(|error| !error.is_retryable());
        state.next_acquire = now + delay.min(YEAR);
        matches!(result, Ok(AcquireResult::Granted(_)))
    }

    /// Returns the first time at which no message that waits here is going to ask for a run.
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
