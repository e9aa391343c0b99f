//! Keeps dequeues fast while a backup or a long report holds an old snapshot.
//!
//! The server can't vacuum deleted rows during that time, so every scan from the start of an index has to skip them
//! again. A periodic query, the *survey*, therefore finds where a group's live rows begin, and dequeues start their
//! scans at these lower [`Bounds`].
//!
//! There are two kinds of bounds:
//!
//! - A *time bound* is the earliest due time to scan, in one [lane](lanes) or among the running messages.
//! - A *position bound* is the lowest position (sequence number) to scan for one ordering key.
//!
//! A bound never moves past a runnable message, or past a row that an [open transaction](horizon) may still commit. A
//! position bound also stops at its key's dead letters, because an operator can requeue them.
//!
//! A time bound can move past a message that is queued behind another one with its ordering key. When the message's
//! turn comes, we raise its due time above the bound (see `sql/ordering.sql`). If that doesn't happen, or if the clock goes
//! backward, a message can end up below the bound. An occasional scan from the start of the index finds such messages.
//! They run late, but never out of order.
//!
//! Bounds don't expire, and they stay valid as snapshots come and go. [Whether we use them](old_snapshot), and how
//! often we check for open [writers], therefore only affect performance. We do have to discard the bounds when the
//! database may have lost commits. We detect that by a change of its *timeline*, a string that changes on every
//! restart, failover or restore.

mod cooldown;
mod horizon;
mod keys;
mod lanes;
mod listing;
mod old_snapshot;
mod survey;
mod writers;

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use inbox_core::{ConsumerGroup, ErrorKind, LaneQuota, Result};
use parking_lot::Mutex;

pub(crate) use self::cooldown::Cooldown;
use self::keys::HotKeys;
use self::lanes::ListedLanes;
use self::listing::ListingBounds;
use self::survey::Survey;
use super::PendingTable;
use super::count::CountStart;
use crate::driver::{Pool, Query};

/// While a group has no scan bounds, we check whether it needs them each time its queries have taken this long in
/// total.
const BUDGET_WITHOUT_BOUNDS: Duration = Duration::from_millis(20);

/// We check whether a group needs scan bounds once its queries have taken enough time. An idle consumer's dequeue time
/// is mostly network or disk latency, so we divide it by this factor before counting it.
const IDLE_DISCOUNT: u32 = 10;

/// Limits the cost of surveys, which refresh a group's scan bounds. The next survey is due once the group's queries
/// have taken this many times as long as the last survey. If the group runs few queries, the survey is due about
/// [`SURVEY_INTERVAL`] later anyway.
const SEARCHES_PER_SURVEY: u32 = 4;

/// The minimum interval between checks of whether a group without scan bounds needs them.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between refreshes of a group's scan bounds.
const INTERVAL_WITH_BOUNDS: Duration = Duration::from_millis(100);

/// How long to wait before trying to compute scan bounds again after the server rejected our query, for example for
/// lack of privileges.
const INTERVAL_AFTER_REJECTION: Duration = Duration::from_mins(1);

/// Lower bounds for index scans over a group's pending messages, which let the scans skip deleted rows that can't be
/// vacuumed yet.
pub(crate) struct Bounds {
    /// The earliest due times to scan for the waiting messages of each lane and for running messages, in microseconds
    /// since the Unix epoch.
    waiting: HashMap<String, i64>,
    pub(crate) running: i64,
    /// The lowest position (sequence number) to scan for each frequently used ordering key, as JSON for the server.
    /// `None` if there are no such keys, or if the table lacks the `running` index, which is needed to use these
    /// bounds.
    pub(crate) positions: Option<String>,
    /// Whether this store has recently dequeued a message with an ordering key.
    pub(crate) has_keys: bool,
    /// Whether a named lane recently had waiting messages. Dequeues don't check that themselves while they have bounds,
    /// because the search would scan the deleted rows of drained lanes.
    pub(crate) has_named_lanes: bool,
    /// The bounds for listing the named lanes. `None` if too many of those have waiting messages.
    pub(crate) listing: Option<Arc<ListingBounds>>,
    /// No transaction that is still open has written a message before this time.
    pub(crate) settled: i64,
    pub(crate) timeline: String,
}

impl Bounds {
    /// Returns the earliest due time to scan in a lane, if the lane has a bound.
    pub(crate) fn of_lane(&self, lane: &str) -> Option<i64> {
        self.waiting.get(lane).copied()
    }
}

impl Query<'_> {
    pub(crate) fn set_floors(self, bounds: Option<&Bounds>) -> Self {
        self.set("lease_floor", bounds.map(|bounds| bounds.running))
            .set("key_floors", bounds.and_then(|bounds| bounds.positions.clone()))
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
    /// How much more time the group's queries may take before we recompute the bounds.
    budget: Duration,
    /// The total time that the group's queries have taken.
    searched: Duration,
    keys: HotKeys,
    lanes: ListedLanes,
}

impl Default for State {
    fn default() -> Self {
        Self {
            bounds: None,
            next_survey: Instant::now() + SURVEY_INTERVAL,
            budget: BUDGET_WITHOUT_BOUNDS,
            searched: Duration::ZERO,
            keys: HotKeys::default(),
            lanes: ListedLanes::default(),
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

/// Stores the outcome of a survey (a refresh of the scan bounds), and schedules the next one. It does so on drop, to
/// cover cancellation too.
///
/// After a failure, the delay grows with the failed survey's duration, so that repeated failures don't starve dequeues.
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
    /// Returns the group's scan bounds, and refreshes them first if that is due. Returns `None` if the bounds aren't
    /// needed because vacuum can remove deleted rows, or if they couldn't be computed.
    ///
    /// Fails only during an outage. Cancel safe.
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

    /// Records how long one of the group's queries took. Enough query time triggers a refresh of the scan bounds.
    pub(crate) fn record_search(&self, time: Duration) {
        let mut state = self.state.lock();
        state.budget = state.budget.saturating_sub(time);
        state.searched += time;
    }

    /// Like [`record_search`](Self::record_search), but for a dequeue by an idle consumer. While the group has no
    /// bounds, only a fraction of `time` counts, because it is mostly latency rather than scanning.
    pub(crate) fn record_idle_search(&self, time: Duration) {
        self.record_search(if self.has_bounds() { time } else { time / IDLE_DISCOUNT });
    }

    /// Records the lanes of a dequeue that uses bounds, so that the next survey computes bounds for them.
    pub(crate) fn record_lanes(&self, lanes: &[LaneQuota]) {
        self.state.lock().lanes.note(lanes);
    }

    /// Records the ordering key and position of each message that was dequeued using `bounds`. A key with many messages
    /// gets its own scan bound.
    pub(crate) fn record_taken<'k>(&self, bounds: &Bounds, messages: impl Iterator<Item = (&'k str, i64)>) {
        self.state.lock().keys.note(&bounds.timeline, messages);
    }
}
