//! [`SharedBucket`]: the rate limit state that a group's processes share through a row in the store.
//!
//! Each run of a message needs one *permit*. A process acquires several permits at once, by compare-and-swap on the
//! row. The row then blocks further acquisitions for as long as those permits are worth: at 100 runs per second,
//! acquiring 10 permits blocks all processes for 100 ms. The block ends by itself, so nothing has to be returned, even
//! after a crash.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::state::{GroupState, LimitRow, Rows};
use inbox_core::{Error, ErrorKind, Result, duration_to_micros, to_ticks};

use crate::engine::store::AnyInbox;

/// Limits how many permits a process acquires at once: as many as the rate allows in this time, but at least one. At 50
/// runs per second, that is 5 permits.
const MAX_SHARE_WINDOW: Duration = Duration::from_millis(100);

/// How late a process may ask for its next permits without losing throughput. If it asks 20 ms after they became
/// available, we record the request as 20 ms earlier, so the following permits are not delayed as well.
const MAX_CREDIT: Duration = Duration::from_millis(50);

/// Detects that the store's clock was set back. A rate limit's row records when permits were last handed out. If that
/// time is more than this far in the future, we ignore it. Otherwise, messages would stall until the clock caught up.
const CLOCK_STEP_THRESHOLD: Duration = Duration::from_secs(1);

/// A process that has a rate limit configured rewrites the limit's row once the row is this old. This heartbeat shows
/// other processes that the limit is still in use.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// How many times to try storing a pause that a handler requested with `Error::hold_back`. The write is a
/// compare-and-swap, so it fails if another process updates the rate limit's row first.
const MAX_HOLD_ATTEMPTS: usize = 10;

/// The reason that a handler passes to `Error::hold_back` is truncated to this length before it is stored.
const MAX_REASON_CHARS: usize = 500;

pub(super) struct SharedBucket {
    pub(super) id: String,
    /// Describes what is limited, such as a route. Must be identical in all processes, because `id` derives from it.
    pub(super) scope: String,
    /// The interval between runs at the limit's rate.
    pub(super) interval: Duration,
}

/// The result of trying to acquire permits.
pub(super) enum AcquireResult {
    /// The permits were granted. More can be acquired after this delay.
    Granted(Duration),
    /// No permits were granted. Retry after this delay.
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

    /// Returns how many runs the limit allows in `time`, but at least one.
    pub(super) fn runs_in(&self, time: Duration) -> u32 {
        u32::try_from(time.as_nanos() / self.interval.as_nanos()).map_or(u32::MAX, |runs| runs.max(1))
    }

    pub(super) fn max_share(&self) -> u32 {
        self.runs_in(MAX_SHARE_WINDOW)
    }

    pub(super) async fn acquire(&self, inbox: &AnyInbox, runs: u32) -> Result<AcquireResult> {
        let read = GroupState::of(inbox).read_key::<LimitRow>(&self.id).await?;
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
        // We lost the compare-and-swap, probably to another process that acquired permits.
        Ok(AcquireResult::Denied(self.interval.min(MAX_CREDIT)))
    }

    /// Pauses all messages under this limit for `delay`, in every process, by writing the end of the pause to the
    /// shared row. Does nothing if the row already has a pause that ends later.
    pub(super) async fn hold(&self, inbox: &AnyInbox, delay: Duration, reason: &str) -> Result<()> {
        for _ in 0..MAX_HOLD_ATTEMPTS {
            let read = GroupState::of(inbox).read_key::<LimitRow>(&self.id).await?;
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

    /// Updates the row's timestamp to show that the limit is still in use, unless it was updated within
    /// [`HEARTBEAT_INTERVAL`].
    pub(super) async fn heartbeat(&self, inbox: &AnyInbox, read: &Rows<LimitRow>) -> Result<()> {
        let state = self.state(read);
        if micros(read.now()).abs_diff(state.declared_at) < duration_to_micros(HEARTBEAT_INTERVAL).unsigned_abs() {
            return Ok(());
        }
        self.write(inbox, read, state).await.map(drop)
    }

    /// Returns the time until permits can next be acquired.
    pub(super) fn time_until_available(&self, read: &Rows<LimitRow>) -> Duration {
        let now = micros(read.now());
        between(now, self.available_at(&self.state(read), now))
    }

    pub(super) fn state(&self, read: &Rows<LimitRow>) -> LimitRow {
        read.limit(&self.id)
    }

    fn available_at(&self, state: &LimitRow, now: i64) -> i64 {
        // `state.runs` is how many permits were last acquired, and the next acquisition must wait one interval for
        // each. Clamp that count in case the rate has been lowered since: 100 permits acquired at 1,000 per second
        // would otherwise block a limit of 1 per second for 100 s.
        let length = self.interval.saturating_mul(state.runs.min(self.max_share()));
        let has_clock_gone_back = state.drawn_at > now + duration_to_micros(CLOCK_STEP_THRESHOLD);
        let end = if has_clock_gone_back {
            now
        } else {
            state.drawn_at.saturating_add(duration_to_micros(length))
        };
        end.max(state.held_until)
    }

    /// Writes the row by compare-and-swap. Returns `false` if it has changed since `read`.
    async fn write(&self, inbox: &AnyInbox, read: &Rows<LimitRow>, mut state: LimitRow) -> Result<bool> {
        state.scope.clone_from(&self.scope);
        state.declared_at = micros(read.now());
        // Once a pause from `Error::hold_back` has ended, erase the reason that the handler gave for it. The text can
        // contain personal data, and operators cannot see or delete the reason of an ended pause.
        if state.hold(read.now()).is_none() {
            state.held_for.clear();
        }
        GroupState::of(inbox)
            .write(&read.with_key(&self.id), Some(&state))
            .await
    }
}

fn micros(time: SystemTime) -> i64 {
    to_ticks(time, Duration::from_micros(1))
}

fn between(start: i64, end: i64) -> Duration {
    Duration::from_micros(end.saturating_sub(start).max(0).unsigned_abs())
}
