//! [`Limit`]: one rate limit, as one process sees it.

use std::time::Duration;

use inbox_core::{Error, Inbox, Result, Transactions};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::row::{Draw, Row};
use crate::options::YEAR;

/// A process draws at most the runs of this time, but at least one.
const LARGEST_SHARE: Duration = Duration::from_millis(100);

/// Runs that have not begun this long after their draw are lost. This, the largest share and the row's credit are the burst.
const VALIDITY: Duration = Duration::from_millis(150);

/// Messages wait in the process for at most this long, and only so many of them. Others go to the store.
const LONGEST_WAIT: Duration = Duration::from_secs(1);
const LONGEST_LINE: u32 = 500;

/// The pause after a draw has failed.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);

/// At most `runs` per `period`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rate {
    pub(crate) runs: u32,
    pub(crate) period: Duration,
    /// Whether a run is the step of a route. Its handler is then free, so that no result of a step is thrown away.
    pub(crate) counts_steps: bool,
}

/// Where and how long a message waits for its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    Here(Instant),
    InTheStore(Duration),
}

pub(super) struct Limit {
    row: Row,
    /// The time that one run uses up.
    interval: Duration,
    pub(super) counts_steps: bool,
    state: Mutex<State>,
}

struct State {
    /// How many runs the last draw had, how many are left, and until when.
    drawn: u32,
    left: u32,
    valid_until: Instant,
    next_draw: Instant,
    /// When the next message that waits here, or in the store, comes back. They come at the limit's rate.
    line_here: Instant,
    line_in_store: Instant,
    has_warned: bool,
}

impl Limit {
    pub(super) fn new(
        scope: &str,
        Rate {
            runs,
            period,
            counts_steps,
        }: Rate,
    ) -> Result<Self> {
        let interval = period
            .checked_div(runs)
            .filter(|interval| (Duration::from_micros(1)..=YEAR).contains(interval));
        let interval = interval.ok_or_else(|| {
            let why = format!("allow {scope} from one run per year to a million per second");
            Error::invalid("rate limit", &format!("{runs} per {period:?}"), why)
        })?;
        let now = Instant::now();
        Ok(Self {
            row: Row::of(scope)?,
            interval,
            counts_steps,
            state: Mutex::new(State {
                drawn: 1,
                left: 1,
                valid_until: now,
                next_draw: now,
                line_here: now,
                line_in_store: now,
                has_warned: false,
            }),
        })
    }

    /// Uses up one run if there is one. Without an answer of the store, there is none.
    pub(super) async fn try_run<S: Transactions>(&self, inbox: &Inbox<S>) -> bool {
        let mut state = self.state.lock().await;
        let now = Instant::now();
        if state.left > 0 && now < state.valid_until {
            state.left -= 1;
            return true;
        }
        if now < state.next_draw {
            return false;
        }
        // Runs that this process does not use are lost to the others, so the share follows its demand.
        let wanted = if state.left == 0 {
            2 * state.drawn
        } else {
            state.drawn - state.left
        };
        let runs = wanted.clamp(1, self.runs_in(LARGEST_SHARE));
        let draw = self.row.draw(inbox, runs, self.interval).await;
        let now = Instant::now();
        let pause = match &draw {
            Ok(Draw::Granted(pause)) => {
                (state.drawn, state.left, state.valid_until) = (runs, runs - 1, now + VALIDITY);
                *pause
            }
            Ok(Draw::Refused(pause)) => *pause,
            Err(error) if error.is_retryable() || state.has_warned => PAUSE_AFTER_ERROR,
            Err(error) => {
                let (group, error) = (inbox.group(), format!("{error:#}"));
                tracing::error!(%group, error, "cannot read the rate limit, so its messages wait");
                PAUSE_AFTER_ERROR
            }
        };
        state.has_warned = draw.as_ref().is_err_and(|error| !error.is_retryable());
        state.next_draw = now + pause.min(YEAR);
        matches!(draw, Ok(Draw::Granted(_)))
    }

    /// Takes back a run that has not happened.
    pub(super) async fn give_back(&self) {
        let mut state = self.state.lock().await;
        state.left = state.drawn.min(state.left + 1);
    }

    /// Returns the turn of a message that has got no run, and must stay in this process.
    pub(super) async fn wait_here(&self) -> Instant {
        let mut state = self.state.lock().await;
        let turn = state.line_here.max(state.next_draw).max(Instant::now());
        state.line_here = turn + self.interval;
        turn
    }

    /// Returns a place in line for a message that has got no run. It stays here if its turn is soon.
    pub(super) async fn wait(&self) -> Wait {
        let mut state = self.state.lock().await;
        let now = Instant::now();
        let first = state.next_draw.max(now);
        let turn = state.line_here.max(first);
        if first <= now + LONGEST_WAIT && turn <= first + LONGEST_WAIT.min(self.interval * LONGEST_LINE) {
            state.line_here = turn + self.interval;
            return Wait::Here(turn);
        }
        let turn = state.line_in_store.max(turn);
        state.line_in_store = (turn + self.interval).min(now + 10 * YEAR);
        Wait::InTheStore(turn - now)
    }

    /// Lets no process run anything for this long.
    pub(super) async fn hold<S: Transactions>(&self, inbox: &Inbox<S>, delay: Duration) {
        let mut state = self.state.lock().await;
        let now = Instant::now();
        (state.valid_until, state.next_draw) = (now, state.next_draw.max(now + delay.min(YEAR)));
        if let Err(error) = self.row.hold(inbox, delay.min(YEAR)).await {
            let (group, error) = (inbox.group(), format!("{error:#}"));
            tracing::warn!(%group, error, "cannot hold the other processes back; they stop when they get the same answer");
        }
    }

    fn runs_in(&self, time: Duration) -> u32 {
        u32::try_from(time.as_nanos() / self.interval.as_nanos()).map_or(u32::MAX, |runs| runs.max(1))
    }
}
