//! [`Row`]: what the processes of a group share of a rate limit. Its name and text are part of the stored format.
//!
//! A process *draws* some runs at once. The next draw is possible when these runs would be over at the limit's rate. So nobody
//! has to give anything back, and a process that dies keeps nothing.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::answer;
use inbox_core::{Error, ErrorKind, Inbox, MessageId, Result, Transactions, duration_to_micros, to_ticks};
use serde_json::{Value, json};

/// A draw counts from up to this long ago, so that the time between two draws is not lost.
const CREDIT: Duration = Duration::from_millis(50);

/// A draw that is further in the future shows that the clock has gone back. It must not stop the route for that long.
const CLOCK_STEP: Duration = Duration::from_secs(1);

/// How often a hold is tried beside the draws of other processes.
const ATTEMPTS: usize = 10;

pub(super) struct Row {
    name: String,
}

/// The answer to a draw.
pub(super) enum Draw {
    /// The next one is possible after this time.
    Granted(Duration),
    /// Try again after this time.
    Refused(Duration),
}

/// Times are in microseconds since 1970. The end of the last draw is not stored, because a deployment can change the rate.
#[derive(Default)]
struct State {
    drawn_at: i64,
    runs: u32,
    held_until: i64,
}

impl State {
    /// A damaged row counts as none.
    fn read(text: Option<&String>) -> Self {
        let json: Value = text
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        let number = |name: &str| json[name].as_i64().unwrap_or_default();
        Self {
            drawn_at: number("drawn_at"),
            runs: u32::try_from(number("runs")).unwrap_or_default(),
            held_until: number("held_until"),
        }
    }

    fn text(&self) -> String {
        json!({"drawn_at": self.drawn_at, "runs": self.runs, "held_until": self.held_until}).to_string()
    }

    fn free_at(&self, interval: Duration) -> i64 {
        let length = duration_to_micros(interval.saturating_mul(self.runs));
        self.drawn_at.saturating_add(length).max(self.held_until)
    }
}

impl Row {
    /// `scope` says what is limited, in the same words in all processes.
    pub(super) fn of(scope: &str) -> Result<Self> {
        let name = format!("limit/{}", MessageId::from_parts([scope])?);
        Ok(Self { name })
    }

    /// Draws `runs`, of which the limit allows one per `interval`.
    pub(super) async fn draw<S: Transactions>(&self, inbox: &Inbox<S>, runs: u32, interval: Duration) -> Result<Draw> {
        let mut draw = Draw::Refused(Duration::ZERO);
        let is_written = self.change(inbox, |state, now| {
            if state.drawn_at > now + duration_to_micros(CLOCK_STEP) {
                (state.drawn_at, state.runs) = (now, 0);
            }
            let free_at = state.free_at(interval);
            if now < free_at {
                draw = Draw::Refused(between(now, free_at));
                return false;
            }
            (state.drawn_at, state.runs) = (free_at.max(now - duration_to_micros(CREDIT)), runs);
            draw = Draw::Granted(between(now, state.free_at(interval)));
            true
        });
        Ok(match (is_written.await?, draw) {
            // Another process was faster, and has drawn at least one run.
            (false, Draw::Granted(_)) => Draw::Refused(interval.min(CREDIT)),
            (_, draw) => draw,
        })
    }

    /// Lets no process draw for this long.
    pub(super) async fn hold<S: Transactions>(&self, inbox: &Inbox<S>, delay: Duration) -> Result<()> {
        for _ in 0..ATTEMPTS {
            let mut is_held = false;
            let is_written = self.change(inbox, |state, now| {
                let until = now.saturating_add(duration_to_micros(delay));
                is_held = until <= state.held_until;
                state.held_until = until;
                !is_held
            });
            if is_written.await? || is_held {
                return Ok(());
            }
        }
        Err(Error::new(
            ErrorKind::Conflict,
            "other processes keep changing the rate limit",
        ))
    }

    /// Writes the state if `change`, which also gets the store's time, returns `true`. Returns whether it was written.
    async fn change<S: Transactions>(
        &self,
        inbox: &Inbox<S>,
        change: impl FnOnce(&mut State, i64) -> bool,
    ) -> Result<bool> {
        let (store, group) = (inbox.store().checkpoints().ok_or_else(unsupported)?, inbox.group());
        let read = answer(inbox, store.read_checkpoints(group, &self.name)).await?;
        let mut state = State::read(read.rows.get(&self.name));
        if !change(&mut state, micros(read.now)) {
            return Ok(false);
        }
        answer(
            inbox,
            store.swap_checkpoint(group, read.swap(&self.name, Some(&state.text()))),
        )
        .await
    }
}

pub(crate) fn unsupported() -> Error {
    let text = "this store has no rate limits; ask its author to implement `InboxStore::checkpoints`";
    Error::new(ErrorKind::Unsupported, text)
}

fn micros(time: SystemTime) -> i64 {
    to_ticks(time, Duration::from_micros(1))
}

fn between(start: i64, end: i64) -> Duration {
    Duration::from_micros(end.saturating_sub(start).max(0).unsigned_abs())
}
