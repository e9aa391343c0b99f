//! [`RateLimit`]: one process's local state for a rate limit.

use std::time::Duration;

use inbox_core::Result;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::bucket::{AcquireResult, SharedBucket};
use crate::engine::options::YEAR;
use crate::engine::options::rate::Rate;
use crate::engine::store::AnyInbox;
use crate::stored_texts::limit_reason;

/// Unused permits expire this long after they were acquired. Together with the bucket's `MAX_SHARE_WINDOW` and
/// `MAX_CREDIT`, this makes up the documented burst of 0.3 seconds.
const GRANT_TTL: Duration = Duration::from_millis(150);

/// Roughly how long throttled messages may wait in memory, and how many of them. The rest wait in the store.
const MAX_WAIT: Duration = Duration::from_secs(1);
const MAX_WAITERS: u32 = 500;

/// A message from the store's backlog may wait in memory this many times longer, because sending it back would put it
/// at the end of the backlog.
const BACKLOG_WAIT_FACTOR: u32 = 3;

/// The most that a hold adds to a stored message's fallback delay, after which the message becomes due by itself. This
/// keeps an excessively long hold from hiding the message.
pub(super) const MAX_HOLD_FALLBACK: Duration = Duration::from_secs(60 * 60);

/// The maximum duration of a hold that could not be written to the store. Operators can neither see nor end such a
/// hold, so it expires early and a handler has to request it again.
const MAX_LOCAL_HOLD: Duration = Duration::from_secs(60);

/// The delay before trying to acquire permits again after a store error.
pub(super) const ERROR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Where a message has already waited for its rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waited {
    /// The message has not waited yet.
    NotYet,
    /// The message has waited for a reserved run time, usually in this process.
    InProcess,
    /// The message has waited in the store's backlog.
    InBacklog,
}

/// Where and how long a throttled message must wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    InProcess(Instant),
    /// Wait in the store's backlog. The message becomes due after this fallback delay unless a consumer promotes it
    /// sooner.
    InStore(Duration),
}

pub(super) struct RateLimit {
    pub(super) bucket: SharedBucket,
    /// The wait reason that identifies this limit's [backlog](crate::engine::backlog) in the store.
    pub(super) reason: String,
    state: Mutex<State>,
}

struct State {
    /// The number of permits last acquired. `remaining` of them are unused, and those expire at `valid_until`.
    granted: u32,
    remaining: u32,
    valid_until: Instant,
    next_acquire: Instant,
    /// The end of a hold that could not be written to the store, and so applies only to this process.
    local_hold_until: Instant,
    /// The latest run time reserved for a message waiting in this process. Reservations are spaced at the limit's rate.
    last_reserved_run: Option<Instant>,
    /// The latest fallback due time given to a message that this process sent to the backlog. These times are also
    /// spaced at the limit's rate.
    last_fallback: Option<Instant>,
    /// Whether we believe that messages are waiting for this limit in the store.
    has_backlog: bool,
    /// Whether a message has entered or left the backlog since [`RateLimit::spare_capacity`] last reported this flag.
    has_seen_backlog: bool,
    has_warned: bool,
}

/// How many backlog messages this process can accept now, and whether it has recently seen backlog activity.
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

    /// Consumes a permit and returns `None`, or returns how the message must wait. While there is a backlog, new
    /// messages join it instead of overtaking it.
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
        // Do not reserve a run that far ahead, because the reservation would not adapt to changes such as a hold ending
        // early.
        if now + MAX_WAIT < run_at {
            return Some(now + MAX_WAIT);
        }
        state.last_reserved_run = Some(run_at);
        Some(run_at)
    }

    /// Returns an unused permit to this process's local supply.
    pub(super) async fn refund(&self) {
        let mut state = self.state.lock().await;
        state.remaining = state.granted.min(state.remaining + 1);
    }

    /// Suspends the limit in all processes for `delay`. The caller must send its own message to the backlog.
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

    /// Updates when permits can next be acquired, from the `delay` just read from the shared row.
    pub(super) async fn sync_next_acquire(&self, delay: Duration) {
        let next_acquire = Instant::now() + delay.min(YEAR);
        let mut state = self.state.lock().await;
        state.next_acquire = next_acquire.max(state.local_hold_until);
    }

    /// Returns how much time's worth of backlog messages one refill makes due. The next refill happens once no more
    /// than this much reserved work remains.
    pub(super) fn refill_window(&self) -> Duration {
        self.max_wait() / 2
    }

    /// Returns the capacity for backlog messages, or `None` if no unreserved run is available within the refill window.
    pub(super) async fn spare_capacity(&self) -> Option<SpareCapacity> {
        let mut state = self.state.lock().await;
        let now = Instant::now();
        (self.next_free_run(&state, now) <= now + self.refill_window()).then(|| SpareCapacity {
            messages: self.bucket.runs_in(self.refill_window()),
            has_seen_backlog: std::mem::take(&mut state.has_seen_backlog),
        })
    }

    /// Records whether the last refill found all the messages that it asked for, in which case more are probably
    /// waiting.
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
        // Size the request by recent demand, because permits that this process acquires but does not use are lost to
        // the other processes.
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

    /// Returns the earliest run time that is not reserved for a message waiting in this process.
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
