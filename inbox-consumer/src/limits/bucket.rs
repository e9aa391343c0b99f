//! [`SharedBucket`]: reads and changes what the processes of a group share of a rate limit.
//!
//! A process *draws* some runs at once. The next draw is possible when these runs would be over at the limit's rate. So nobody
//! has to give anything back, and a process that dies keeps nothing.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::state::{GroupState, LimitRow, Rows};
use inbox_core::{Error, ErrorKind, Result, duration_to_micros, to_ticks};

use crate::engine::store::AnyInbox;

/// A process draws at most the runs of this time, but at least one.
const MAX_SHARE_WINDOW: Duration = Duration::from_millis(100);

/// A draw counts from up to this long ago, so that the time between two draws is not lost.
const MAX_CREDIT: Duration = Duration::from_millis(50);

/// A draw that is further in the future shows that the clock has gone back. It must not stop the route for that long.
const CLOCK_STEP_THRESHOLD: Duration = Duration::from_secs(1);

/// The row changes at least this often while a process declares the limit.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// How often a hold is tried beside the draws of other processes.
const MAX_HOLD_ATTEMPTS: usize = 10;

/// The most characters of a handler's reason that the row keeps.
const MAX_REASON_CHARS: usize = 500;

pub(super) struct SharedBucket {
    pub(super) id: String,
    /// What is limited, in the same words in all processes.
    pub(super) scope: String,
    /// The time that one run uses up.
    pub(super) interval: Duration,
}

/// The answer to a draw.
pub(super) enum AcquireResult {
    /// The next one is possible after this time.
    Granted(Duration),
    /// Try again after this time.
    Denied(Duration),
}

impl SharedBucket {
    pub(super) fn new(scope: String, interval: Duration) -> Result<Self> {
        Ok(Self {
            id: LimitRow::id(&scope)?,
            scope,
            interval,
        })
    }

    /// Returns how many runs the limit allows in a time, but at least one.
    pub(super) fn runs_in(&self, time: Duration) -> u32 {
        u32::try_from(time.as_nanos() / self.interval.as_nanos()).map_or(u32::MAX, |runs| runs.max(1))
    }

    pub(super) fn max_share(&self) -> u32 {
        self.runs_in(MAX_SHARE_WINDOW)
    }

    pub(super) async fn acquire(&self, inbox: &AnyInbox, runs: u32) -> Result<AcquireResult> {
        let read = GroupState::of(inbox).limit(&self.id).await?;
        let (mut state, now) = (self.state(&read), micros(read.now()));
        let available_at = self.available_at(&state, now);
        if now < available_at {
            return Ok(AcquireResult::Denied(between(now, available_at)));
        }
        state.drawn_at = available_at.max(now - duration_to_micros(MAX_CREDIT));
        state.runs = runs;
        let delay = between(now, self.available_at(&state, now));
        if self.write(inbox, &read, state).await? {
            return Ok(AcquireResult::Granted(delay));
        }
        // Another process was faster, and has probably drawn a run.
        Ok(AcquireResult::Denied(self.interval.min(MAX_CREDIT)))
    }

    /// Lets no process draw for this long.
    pub(super) async fn hold(&self, inbox: &AnyInbox, delay: Duration, reason: &str) -> Result<()> {
        for _ in 0..MAX_HOLD_ATTEMPTS {
            let read = GroupState::of(inbox).limit(&self.id).await?;
            let mut state = self.state(&read);
            let until = micros(read.now()).saturating_add(duration_to_micros(delay));
            if until <= state.held_until {
                return Ok(());
            }
            state.held_until = until;
            state.held_for = reason.chars().take(MAX_REASON_CHARS).collect();
            if self.write(inbox, &read, state).await? {
                return Ok(());
            }
        }
        Err(Error::new(
            ErrorKind::Conflict,
            "other processes keep changing the rate limit",
        ))
    }

    /// Shows the other processes that this one declares the limit, unless the row says that already.
    pub(super) async fn heartbeat(&self, inbox: &AnyInbox, read: &Rows<LimitRow>) -> Result<()> {
        let state = self.state(read);
        if micros(read.now()).abs_diff(state.declared_at) < duration_to_micros(HEARTBEAT_INTERVAL).unsigned_abs() {
            return Ok(());
        }
        self.write(inbox, read, state).await.map(drop)
    }

    /// Returns the time until the next draw is possible.
    pub(super) fn time_until_available(&self, read: &Rows<LimitRow>) -> Duration {
        let now = micros(read.now());
        between(now, self.available_at(&self.state(read), now))
    }

    pub(super) fn state(&self, read: &Rows<LimitRow>) -> LimitRow {
        read.get(&self.id)
    }

    fn available_at(&self, state: &LimitRow, now: i64) -> i64 {
        // At a higher rate, the last draw can have been larger than any at this one.
        let length = self.interval.saturating_mul(state.runs.min(self.max_share()));
        let has_clock_gone_back = state.drawn_at > now + duration_to_micros(CLOCK_STEP_THRESHOLD);
        let end = if has_clock_gone_back {
            now
        } else {
            state.drawn_at.saturating_add(duration_to_micros(length))
        };
        end.max(state.held_until)
    }

    /// Returns `false` if the row has changed since it was `read`.
    async fn write(&self, inbox: &AnyInbox, read: &Rows<LimitRow>, mut state: LimitRow) -> Result<bool> {
        state.scope.clone_from(&self.scope);
        state.declared_at = micros(read.now());
        // The reason can contain personal data, and operators can neither see nor delete it after the hold has expired.
        if state.hold(read.now()).is_none() {
            state.held_for.clear();
        }
        GroupState::of(inbox).set_limit(read, &self.id, Some(&state)).await
    }
}

fn micros(time: SystemTime) -> i64 {
    to_ticks(time, Duration::from_micros(1))
}

fn between(start: i64, end: i64) -> Duration {
    Duration::from_micros(end.saturating_sub(start).max(0).unsigned_abs())
}
