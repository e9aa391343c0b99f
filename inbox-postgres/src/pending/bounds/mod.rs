//! Keeps dequeues fast while a backup or a long report holds an old snapshot.
//!
//! The server can't vacuum deleted rows during that time, so every scan from the start of an index has to skip them
//! again. A periodic query, the *survey*, therefore finds where a group's live rows begin, and dequeues start their
//! scans at these lower [`Bounds`].
//!
//! A bound only advances based on what the survey has observed. It never moves past a runnable message, a row that an
//! [open transaction](horizon) may still commit, or a dead letter with the same ordering key. The time bounds also rely
//! on the clock, and on the key handover described in `sql::take`. They only affect how soon a message is found, and an
//! occasional scan from the start of the index corrects them. The order of messages within a key relies on neither.
//!
//! These observations don't depend on any particular snapshot and don't expire. A bound stays valid as snapshots come
//! and go, however rarely it advances, until the timeline changes (meaning that commits may have been lost). [Whether
//! to use bounds](old_snapshot), and how often to check for open [writers], only affect performance.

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

/// While a group has no bounds, a survey (the check for whether it needs them) is due once its queries have taken this
/// much time in total.
const BUDGET_WITHOUT_BOUNDS: Duration = Duration::from_millis(20);

/// An idle consumer's dequeue time is divided by this factor before it counts toward the survey budget, because that
/// time is mostly network or disk latency.
const IDLE_DISCOUNT: u32 = 10;

/// While a group has bounds, they are refreshed once its queries have taken this many times as long as the last refresh
/// (survey), or otherwise after [`SURVEY_INTERVAL`].
const SEARCHES_PER_SURVEY: u32 = 4;

/// The minimum interval between surveys while a group has no bounds.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between surveys while a group has bounds.
const INTERVAL_WITH_BOUNDS: Duration = Duration::from_millis(100);

/// The minimum interval before retrying a survey that the server rejected, for example for lack of privileges.
const INTERVAL_AFTER_REJECTION: Duration = Duration::from_mins(1);

/// Lower bounds for index scans over a group's pending messages, which let the scans skip deleted rows that can't be
/// vacuumed yet.
pub(crate) struct Bounds {
    /// The earliest due times to scan for waiting and running messages, in microseconds since the Unix epoch.
    pub(crate) waiting: i64,
    pub(crate) running: i64,
    /// The lowest position to scan for each hot ordering key, as JSON for the server. `None` if there are no hot keys,
    /// or if the table lacks the `running` index, which the key handover needs in order to use these bounds.
    pub(crate) positions: Option<String>,
    /// Whether this store has recently dequeued a message with an ordering key.
    pub(crate) has_keys: bool,
    /// No transaction that is still open has written a message before this time.
    pub(crate) settled: i64,
    pub(crate) timeline: String,
}

impl Query<'_> {
    /// Binds the time bounds for waiting and running messages as the next two arguments.
    pub(crate) fn bind_times(self, bounds: Option<&Bounds>) -> Self {
        self.bind(bounds.map(|bounds| bounds.waiting))
            .bind(bounds.map(|bounds| bounds.running))
    }

    /// Binds the two time bounds and then the position bounds as the next three arguments.
    pub(crate) fn bind_bounds(self, bounds: Option<&Bounds>) -> Self {
        self.bind_times(bounds)
            .bind(bounds.and_then(|bounds| bounds.positions.clone()))
    }
}

/// Maintains one group's [`Bounds`], and decides when to run the survey that refreshes them.
#[derive(Default)]
pub(crate) struct BoundsTracker {
    state: Mutex<State>,
    survey: tokio::sync::Mutex<Survey>,
    /// Where the last bounded count of pending messages started its scan.
    pub(super) count_start: Mutex<Option<CountStart>>,
}

struct State {
    bounds: Option<Arc<Bounds>>,
    next_survey: Instant,
    /// How much more time the group's queries may take before the next survey is due.
    budget: Duration,
    /// The total time that the group's queries have taken.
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
    /// The new bounds, and how long it took to compute them.
    Bounds(Arc<Bounds>, Duration),
    NotNeeded,
    /// The survey failed or was cancelled.
    Failed,
    Rejected,
}

/// Stores a survey's outcome and schedules the next survey on drop, so this also happens on cancellation. A failed
/// survey backs off in proportion to its duration, so that repeated failures don't starve dequeues.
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
    /// Returns the group's bounds, refreshing them first if a survey is due. Returns `None` while the server is able to
    /// vacuum deleted rows. Fails only during an outage. Cancel safe.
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
            // Box this large future, so that it doesn't inflate the future of every dequeue.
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

    /// Charges a query's duration to the budget that triggers the next survey.
    pub(crate) fn record_search(&self, time: Duration) {
        let mut state = self.state.lock();
        state.budget = state.budget.saturating_sub(time);
        state.searched += time;
    }

    /// Like [`record_search`](Self::record_search), but for a dequeue by an idle consumer, which is discounted while
    /// there are no bounds.
    pub(crate) fn record_idle_search(&self, time: Duration) {
        self.record_search(if self.has_bounds() { time } else { time / IDLE_DISCOUNT });
    }

    /// Records the ordering keys and positions of messages that were dequeued using `bounds`, to detect hot keys.
    pub(crate) fn record_taken<'k>(&self, bounds: &Bounds, messages: impl Iterator<Item = (&'k str, i64)>) {
        self.state.lock().keys.note(&bounds.timeline, messages);
    }
}
