//! Keeps takes fast while a backup or a report holds a snapshot.
//!
//! The server then keeps all deleted rows, and a search from the start of an index passes them again each time. So *surveys*
//! find out where the group's live rows begin, and takes start at these [`Bounds`].
//!
//! A bound rests on evidence. It never passes a message that can run, nor what an [open transaction](horizon) may still
//! commit, nor a dead letter of its key. The bounds for times also rely on the clock, and on the hand-over that `sql::take`
//! describes. They only decide when a message is found, and a search from the start corrects them now and then. The order of a
//! key relies on neither.
//!
//! None of that evidence concerns a snapshot, and it does not expire. So a bound holds on its timeline whichever snapshots come
//! and go, and however seldom it moves. Whether there is a [need] for bounds, and when to look at the [writers], only affect
//! speed.

mod cooldown;
mod horizon;
mod keys;
mod old_snapshot;
mod survey;
mod writers;

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, Result};
use parking_lot::Mutex;

pub(crate) use self::cooldown::Cooldown;
use self::keys::HotKeys;
use self::survey::Survey;
use super::PendingTable;
use super::count::CountStart;
use crate::driver::{Pool, Query};

/// Without bounds, a survey is due once searches have taken this long.
const BUDGET_WITHOUT_BOUNDS: Duration = Duration::from_millis(20);

/// The takes of an idle consumer may last this many times as long. They mostly wait for the network or the disk.
const IDLE_DISCOUNT: u32 = 10;

/// With bounds, a survey is due once they have taken this many times as long as the last survey, or else after [`SURVEY_INTERVAL`].
const SEARCHES_PER_SURVEY: u32 = 4;

/// The shortest time between two surveys, without and with bounds.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_WITH_BOUNDS: Duration = Duration::from_millis(100);

/// The same after the server has refused a survey.
const INTERVAL_AFTER_REJECTION: Duration = Duration::from_mins(1);

/// Where the searches in a group's messages begin.
pub(crate) struct Bounds {
    /// The earliest due times, in microseconds since 1970.
    pub(crate) waiting: i64,
    pub(crate) running: i64,
    /// The lowest position of each busy key, in the form that the server reads. `None` without such keys, or if the table lacks
    /// the index that their hand-over then needs.
    pub(crate) positions: Option<String>,
    /// Whether this store has lately taken a message with an ordering key.
    pub(crate) has_keys: bool,
    /// No open transaction has written a message before this time.
    pub(crate) settled: i64,
    pub(crate) timeline: String,
}

impl Query<'_> {
    /// Adds the bounds for waiting and for running messages.
    pub(crate) fn bind_times(self, bounds: Option<&Bounds>) -> Self {
        self.bind(bounds.map(|bounds| bounds.waiting))
            .bind(bounds.map(|bounds| bounds.running))
    }

    /// Adds those, and the bounds for positions.
    pub(crate) fn bind_bounds(self, bounds: Option<&Bounds>) -> Self {
        self.bind_times(bounds)
            .bind(bounds.and_then(|bounds| bounds.positions.clone()))
    }
}

/// Keeps the bounds of one group.
#[derive(Default)]
pub(crate) struct BoundsTracker {
    state: Mutex<State>,
    survey: tokio::sync::Mutex<Survey>,
    /// Where the last count with bounds has begun.
    pub(super) count_start: Mutex<Option<CountStart>>,
}

struct State {
    bounds: Option<Arc<Bounds>>,
    next_survey: Instant,
    /// How much more time searches may take before the next survey.
    budget: Duration,
    /// How long all searches have taken.
    searched: Duration,
    keys: HotKeys,
}

impl Default for State {
    fn default() -> Self {
        Self {
            bounds: None,
            next_survey: Instant::now() + SURVEY_INTERVAL,
            budget: BUDGET_WITHOUT_BOUNDS,
            searched: Duration::ZERO,
            keys: HotKeys::default(),
        }
    }
}

enum SurveyOutcome {
    /// With the time that it took to move them on.
    Bounds(Arc<Bounds>, Duration),
    NotNeeded,
    /// Also if the survey was cancelled.
    Failed,
    Rejected,
}

/// Plans the next survey when it is dropped. One that keeps failing must leave the time to the takes.
struct SurveyGuard<'s> {
    state: &'s Mutex<State>,
    began: Instant,
    outcome: SurveyOutcome,
}

impl Drop for SurveyGuard<'_> {
    fn drop(&mut self) {
        let (bounds, interval, budget) = match &self.outcome {
            SurveyOutcome::Bounds(bounds, took) => (
                Some(Arc::clone(bounds)),
                INTERVAL_WITH_BOUNDS,
                *took * SEARCHES_PER_SURVEY,
            ),
            SurveyOutcome::NotNeeded => (None, SURVEY_INTERVAL, BUDGET_WITHOUT_BOUNDS),
            SurveyOutcome::Failed => (
                None,
                SURVEY_INTERVAL + self.began.elapsed() * SEARCHES_PER_SURVEY,
                BUDGET_WITHOUT_BOUNDS,
            ),
            SurveyOutcome::Rejected => (None, INTERVAL_AFTER_REJECTION, BUDGET_WITHOUT_BOUNDS),
        };
        let mut state = self.state.lock();
        state.bounds = bounds;
        state.next_survey = Instant::now() + interval;
        state.budget = budget;
    }
}

impl BoundsTracker {
    /// Returns the bounds, after a survey if one is due. There are none while the server removes deleted rows. Fails only
    /// in an outage. Cancel safe.
    pub(crate) async fn bounds<P: Pool>(
        &self,
        table: &PendingTable<'_, P>,
        group: &ConsumerGroup,
    ) -> Result<Option<Arc<Bounds>>> {
        if let (true, Ok(mut survey)) = (self.is_survey_due(), self.survey.try_lock()) {
            let mut guard = SurveyGuard {
                state: &self.state,
                began: Instant::now(),
                outcome: SurveyOutcome::Failed,
            };
            // Boxed, because each take would otherwise carry this large future.
            match Box::pin(survey.run(table, group, &self.state)).await {
                Ok(Some((bounds, took))) => guard.outcome = SurveyOutcome::Bounds(Arc::new(bounds), took),
                Ok(None) => guard.outcome = SurveyOutcome::NotNeeded,
                Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
                Err(error) if error.is_retryable() => {}
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::info!(%group, error, "cannot look for long transactions; takes may slow down beside one");
                    guard.outcome = SurveyOutcome::Rejected;
                }
            }
        }
        Ok(self.state.lock().bounds.clone())
    }

    fn has_bounds(&self) -> bool {
        self.state.lock().bounds.is_some()
    }

    fn is_survey_due(&self) -> bool {
        let state = self.state.lock();
        let now = Instant::now();
        let is_outdated = state.bounds.is_some() && state.next_survey + SURVEY_INTERVAL <= now;
        is_outdated || (state.next_survey <= now && state.budget.is_zero())
    }

    /// Notes how long a search has taken.
    pub(crate) fn record_search(&self, time: Duration) {
        let mut state = self.state.lock();
        state.budget = state.budget.saturating_sub(time);
        state.searched += time;
    }

    /// The same for a take of an idle consumer.
    pub(crate) fn record_idle_search(&self, time: Duration) {
        self.record_search(if self.has_bounds() { time } else { time / IDLE_DISCOUNT });
    }

    /// Notes the keys and positions of the messages that a take with `bounds` has got.
    pub(crate) fn record_taken<'k>(&self, bounds: &Bounds, messages: impl Iterator<Item = (&'k str, i64)>) {
        self.state.lock().keys.note(&bounds.timeline, messages);
    }
}
