//! [`Limit`]: one rate limit, as one process sees it.

use std::time::Duration;

use inbox_core::Result;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::row::{Draw, Row};
use crate::engine::options::YEAR;
use crate::engine::options::rate::Rate;
use crate::engine::store::AnyInbox;
use crate::stored_texts::limit_reason;

/// Runs that have not begun this long after their draw are lost. This, the largest share and the row's credit are the burst.
const VALIDITY: Duration = Duration::from_millis(150);

/// Messages wait in the process for about this long at most, and only so many of them. Others go to the store.
const LONGEST_WAIT: Duration = Duration::from_secs(1);
const MOST_WAITING: u32 = 500;

/// A message from the backlog may wait so many times as long, because it would return to the end of the backlog.
const PATIENCE_AFTER_BACKLOG: u32 = 3;

/// A hold adds at most this to the fallback delay of a message, so that a far too long hold cannot hide the message.
pub(super) const LONGEST_FALLBACK_OF_A_HOLD: Duration = Duration::from_secs(60 * 60);

/// Operators can neither see nor end a hold that could not be stored. After this time, a handler has to ask for it again.
const LONGEST_OWN_HOLD: Duration = Duration::from_secs(60);

/// The pause after a draw has failed.
pub(super) const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);

/// Where a message has waited for its limit so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waited {
    /// It has not waited yet.
    NotYet,
    /// It has waited for its turn already, usually in this process.
    Here,
    /// It has waited in the store.
    InTheBacklog,
}

/// Where and how long a message waits for its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    Here(Instant),
    /// With its fallback delay.
    InTheStore(Duration),
}

pub(super) struct Limit {
    pub(super) row: Row,
    /// The reason of its [backlog](crate::engine::backlog).
    pub(super) reason: String,
    state: Mutex<State>,
}

struct State {
    /// How many runs the last draw had, how many are left, and until when.
    drawn: u32,
    left: u32,
    valid_until: Instant,
    next_draw: Instant,
    /// The end of a hold that the row does not know of.
    own_hold: Instant,
    /// When the last message that waits here comes back. They come at the limit's rate.
    last_turn: Option<Instant>,
    /// The same for the fallback times of those that this process has sent to the store.
    last_fallback: Option<Instant>,
    /// Whether messages are thought to wait in the store.
    has_backlog: bool,
    /// Whether a message has joined the backlog, or come from there, since [`Limit::room`] has last said so.
    has_seen_backlog: bool,
    has_warned: bool,
}

/// What a process can do with messages from the store.
pub(super) struct Room {
    pub(super) messages: u32,
    pub(super) has_seen_backlog: bool,
}

impl Limit {
    pub(super) fn new(scope: String, rate: Rate) -> Result<Self> {
        let (interval, now) = (rate.interval(&scope)?, Instant::now());
        Ok(Self {
            reason: limit_reason(&scope),
            row: Row::new(scope, interval)?,
            state: Mutex::new(State {
                drawn: 1,
                left: 1,
                valid_until: now,
                next_draw: now,
                own_hold: now,
                last_turn: None,
                last_fallback: None,
                has_backlog: false,
                has_seen_backlog: false,
                has_warned: false,
            }),
        })
    }

    /// Uses up a run of a route's limit, or says how the message waits. A new one does not overtake the backlog.
    pub(super) async fn ask(&self, home: Option<&AnyInbox>, waited: Waited) -> Option<Wait> {
        let mut state = self.state.lock().await;
        state.has_seen_backlog |= waited == Waited::InTheBacklog;
        let is_behind_the_backlog = waited == Waited::NotYet && state.has_backlog;
        if !is_behind_the_backlog && self.try_run(&mut state, home).await {
            return None;
        }
        let now = Instant::now();
        let (first, turn) = (state.next_draw.max(now), self.next_turn(&state, now));
        let patience = if waited == Waited::InTheBacklog {
            PATIENCE_AFTER_BACKLOG
        } else {
            1
        };
        if !is_behind_the_backlog && first <= now + LONGEST_WAIT && turn <= first + self.longest_wait() * patience {
            state.last_turn = Some(turn);
            return Some(Wait::Here(turn));
        }
        let first_fallback = turn.min(now + LONGEST_FALLBACK_OF_A_HOLD);
        let fallback = state
            .last_fallback
            .map_or(first_fallback, |last| first_fallback.max(last + self.row.interval));
        let fallback = fallback.min(now + 10 * YEAR);
        state.last_fallback = Some(fallback);
        state.note_backlog();
        Some(Wait::InTheStore(fallback - now))
    }

    /// Like [`ask`](Self::ask), for a message that must stay in this process. Returns when it asks again.
    pub(super) async fn ask_here(&self, home: Option<&AnyInbox>) -> Option<Instant> {
        let mut state = self.state.lock().await;
        if self.try_run(&mut state, home).await {
            return None;
        }
        let now = Instant::now();
        let turn = self.next_turn(&state, now);
        // A later turn would not follow a change, such as the end of a hold.
        if now + LONGEST_WAIT < turn {
            return Some(now + LONGEST_WAIT);
        }
        state.last_turn = Some(turn);
        Some(turn)
    }

    /// Takes back a run that has not happened.
    pub(super) async fn give_back(&self) {
        let mut state = self.state.lock().await;
        state.left = state.drawn.min(state.left + 1);
    }

    /// Lets no process run anything for this long. The caller sends its message to the backlog.
    pub(super) async fn hold(&self, home: &AnyInbox, delay: Duration, reason: &str) {
        let mut state = self.state.lock().await;
        let (now, delay) = (Instant::now(), delay.min(YEAR));
        state.valid_until = now;
        state.next_draw = state.next_draw.max(now + delay);
        state.note_backlog();
        if let Err(error) = self.row.hold(home, delay, reason).await {
            state.own_hold = now + delay.min(LONGEST_OWN_HOLD);
            let (group, error) = (home.group(), format!("{error:#}"));
            tracing::warn!(%group, error, "cannot hold the other processes back; they stop when they get the same answer");
        }
    }

    /// Notes the time until the next draw, as the row says it now.
    pub(super) async fn follow(&self, pause: Duration) {
        let next_draw = Instant::now() + pause.min(YEAR);
        let mut state = self.state.lock().await;
        state.next_draw = next_draw.max(state.own_hold);
    }

    /// Returns the time that a page of messages from the store lasts. The next is made due when as much is left.
    pub(super) fn supply(&self) -> Duration {
        self.longest_wait() / 2
    }

    /// Returns `None` unless the limit is about to have a run for which no message waits here.
    pub(super) async fn room(&self) -> Option<Room> {
        let mut state = self.state.lock().await;
        let now = Instant::now();
        (self.next_turn(&state, now) <= now + self.supply()).then(|| Room {
            messages: self.row.runs_in(self.supply()),
            has_seen_backlog: std::mem::take(&mut state.has_seen_backlog),
        })
    }

    /// Notes whether the backlog had enough messages for the room.
    pub(super) async fn found_backlog(&self, has_backlog: bool) {
        let mut state = self.state.lock().await;
        state.has_backlog = has_backlog;
        if !has_backlog {
            state.last_fallback = None;
        }
    }

    /// Uses up one run if there is one. Without an answer of the store, there is none.
    async fn try_run(&self, state: &mut State, home: Option<&AnyInbox>) -> bool {
        let now = Instant::now();
        if state.left > 0 && now < state.valid_until {
            state.left -= 1;
            return true;
        }
        if now < state.next_draw {
            return false;
        }
        let Some(home) = home else {
            state.next_draw = now + PAUSE_AFTER_ERROR;
            return false;
        };
        // Runs that this process does not use are lost to the others, so the share follows its demand.
        let wanted = if state.left == 0 {
            2 * state.drawn
        } else {
            state.drawn - state.left
        };
        let runs = wanted.clamp(1, self.row.largest_share());
        let draw = self.row.draw(home, runs).await;
        let now = Instant::now();
        let pause = match &draw {
            Ok(Draw::Granted(pause)) => {
                state.drawn = runs;
                state.left = runs - 1;
                state.valid_until = now + VALIDITY;
                *pause
            }
            Ok(Draw::Refused(pause)) => *pause,
            Err(error) if error.is_retryable() || state.has_warned => PAUSE_AFTER_ERROR,
            Err(error) => {
                let (group, error) = (home.group(), format!("{error:#}"));
                tracing::error!(%group, error, "cannot read the rate limit, so its messages wait");
                PAUSE_AFTER_ERROR
            }
        };
        state.has_warned = draw.as_ref().is_err_and(|error| !error.is_retryable());
        state.next_draw = now + pause.min(YEAR);
        matches!(draw, Ok(Draw::Granted(_)))
    }

    /// Returns the first time at which no message that waits here is going to ask for a run.
    fn next_turn(&self, state: &State, now: Instant) -> Instant {
        let after_the_last = state
            .last_turn
            .filter(|last| now < *last)
            .map(|last| last + self.row.interval);
        state.next_draw.max(after_the_last.unwrap_or(now))
    }

    fn longest_wait(&self) -> Duration {
        LONGEST_WAIT.min(self.row.interval * MOST_WAITING)
    }
}

impl State {
    const fn note_backlog(&mut self) {
        self.has_backlog = true;
        self.has_seen_backlog = true;
    }
}
