//! Coalesces the [run requests](inbox_core::Inbox::request_run) for a named job into one run.
//!
//! 1. The application writes each request as a separate timer row, which is due immediately.
//! 2. The [leader](crate::engine::leader_lease) dequeues the requests and deletes them.
//! 3. If a run of the job is already waiting to start, that run serves the requests. The requests have committed by
//!    now, so the run will see their changes.
//! 4. Otherwise, the leader sets the job's timer, which enqueues a new run.
//!
//! Requests do not share a row, because they would block each other on its lock. Dequeuing also skips locked rows, so a
//! steady stream of requests could keep the job from running.
//!
//! A job has only one timer. A request that this timer cannot serve, because it has another subject or a later time, is
//! *deferred*: its row stays, and is dequeued again at its due time. A timer that gives way to an earlier request
//! becomes a deferred request too, unless the earlier run serves it.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Content, Slot, whole};
use inbox_core::for_consumers::{self};
use inbox_core::operators::TimerRequest;
use inbox_core::store::Due;
use inbox_core::{Key, NewMessage, PendingMessage, PendingState, Result};

use super::slots::Slots;
use crate::engine::store::{AnyTx, begin_own, with_store_timeout};

/// The shortest time for which a request is deferred. A request that is already due would otherwise be dequeued in a
/// busy loop until the job's timer has fired.
const MIN_DEFERRAL: Duration = Duration::from_secs(1);

pub(crate) struct RunRequest {
    pub(super) snapshot: PendingMessage,
    run: Run,
}

/// A run of a job, either requested or already set as the job's timer.
#[derive(Clone)]
struct Run {
    /// The message to enqueue. Its `delay` field determines what `due` means:
    ///
    /// - With a delay, `due` is only a target, and an earlier run of the job is just as good.
    /// - Without a delay, the run must not start before `due`.
    message: Box<NewMessage>,
    due: SystemTime,
}

/// The run that is already planned for a job, if any. A new request may be able to share this run.
enum NextRun {
    Nothing,
    Timer(Run),
    /// The job's timer has fired, and its message is waiting for its first attempt.
    Waiting {
        subject: String,
    },
}

/// The result of coalescing run requests.
#[derive(Default)]
struct Changes {
    updates: Vec<TimerUpdate>,
    /// The new rows of the deferred requests.
    deferred: BTreeMap<Key, (Slot, Due)>,
}

/// A new timer for a job.
struct TimerUpdate {
    key: Key,
    /// The job's timer row as it was read. The transaction is rolled back if the row has been modified since.
    snapshot: Option<PendingMessage>,
    slot: Slot,
}

impl RunRequest {
    /// Parses a row that `Inbox::request_run` has written. Returns `None` for any other row, such as an ordinary timer.
    pub(crate) fn of(row: &PendingMessage) -> Option<Self> {
        let Content::Timer { mut message, at } = Slot::read(row).ok()?.content else {
            return None;
        };
        let is_request = Slot::of_request(&Slot::owner(&row.group)?, message.message.id).ok()? == row.key();
        if at.is_some() {
            message.delay = Duration::ZERO;
        }
        let due = whole(at.unwrap_or(row.created_at + message.delay));
        is_request.then(|| Self {
            snapshot: row.clone(),
            run: Run { message, due },
        })
    }

    fn name(&self) -> &str {
        &self.snapshot.message.original_id
    }
}

impl Run {
    fn subject(&self) -> &str {
        &self.message.message.subject
    }

    /// Returns whether this request can share another run, which has `subject` and starts no earlier than `start`.
    ///
    /// The subjects must match, and the other run must not be too early. A request with a delay accepts any start time.
    fn is_served_by(&self, subject: &str, start: SystemTime) -> bool {
        self.subject() == subject && (self.due <= whole(start) || !self.message.delay.is_zero())
    }

    fn to_slot(&self, name: &str) -> Slot {
        let content = Content::Timer {
            message: self.message.clone(),
            at: Some(self.due),
        };
        Slot::new(name.into(), content)
    }

    /// Returns the sort key for choosing a job's next run: the earliest due time wins. On a tie, a run without a delay
    /// wins, because it has the stricter requirement. It must not start early, whereas a run with a delay may.
    const fn rank(&self) -> (SystemTime, Duration) {
        (self.due, self.message.delay)
    }
}

impl Slots<'_> {
    /// Merges `Inbox::request_run` requests into one timer per job, and deletes or defers the requests, in one
    /// transaction. Does nothing if any of these rows has changed concurrently.
    pub(crate) async fn coalesce(&self, requests: &[RunRequest], now: SystemTime) -> Result<()> {
        let mut jobs: BTreeMap<&str, Vec<&Run>> = BTreeMap::new();
        for request in requests {
            jobs.entry(request.name()).or_default().push(&request.run);
        }
        let mut changes = Changes::default();
        for (name, wanted) in jobs {
            self.plan_job(name, wanted, now, &mut changes).await?;
        }
        let mut tx = begin_own(self.inbox).await?;
        let written = self.write_coalesced(&mut tx, requests, changes).await;
        if !matches!(written, Ok(true)) {
            let _ = for_consumers::roll_back(self.inbox, tx).await;
            return written.map(drop);
        }
        for_consumers::commit(self.inbox, tx).await
    }

    /// Decides when the job `name` runs next, and adds the result to `changes`.
    ///
    /// Requests in `wanted` that can share an already enqueued run need nothing more. The job's timer is set to the
    /// earliest remaining request, unless the timer is already set to an earlier time. Whatever that run does not serve
    /// is deferred. The run gets the highest priority among the requests that it serves.
    async fn plan_job(&self, name: &str, mut wanted: Vec<&Run>, now: SystemTime, changes: &mut Changes) -> Result<()> {
        let key = Slot::of_job(self.inbox.group(), name)?;
        let snapshot = with_store_timeout(self.inbox, self.store.find_pending(&key)).await?;
        let mut timer = None;
        match self.next_run(snapshot.as_ref()).await? {
            NextRun::Nothing => {}
            NextRun::Timer(run) => timer = Some(run),
            NextRun::Waiting { subject } => wanted.retain(|run| !run.is_served_by(&subject, now)),
        }
        let runs = timer.iter().chain(wanted);
        let Some(next) = runs.clone().min_by_key(|run| run.rank()) else {
            return Ok(());
        };
        let mut next = next.clone();
        for run in runs {
            if run.is_served_by(next.subject(), next.due.max(now)) {
                // `High` is the least.
                next.message.priority = next.message.priority.min(run.message.priority);
                continue;
            }
            let request = Slot::of_request(self.inbox.group(), run.message.message.id)?;
            let due = Due::At(whole(run.due.max(now + MIN_DEFERRAL)));
            changes.deferred.insert(request, (run.to_slot(name), due));
        }
        if timer.is_none_or(|timer| next.rank() < timer.rank() || next.message.priority < timer.message.priority) {
            let slot = next.to_slot(name);
            changes.updates.push(TimerUpdate { key, snapshot, slot });
        }
        Ok(())
    }

    async fn next_run(&self, row: Option<&PendingMessage>) -> Result<NextRun> {
        // Ignore a timer row that has been discarded. It will never fire, so new requests cannot rely on it.
        let Some(row) = row.filter(|row| matches!(row.state, PendingState::Waiting | PendingState::Running)) else {
            return Ok(NextRun::Nothing);
        };
        let slot = Slot::read(row)?;
        Ok(match (slot.content, slot.request) {
            (Content::Timer { .. }, Some(TimerRequest::Cancel)) | (Content::Schedule(_), _) => NextRun::Nothing,
            (Content::Timer { message, at }, request) => {
                // If an operator has asked to fire the timer now, it is already due.
                let due = at.filter(|_| request.is_none()).unwrap_or(row.created_at);
                NextRun::Timer(Run { message, due })
            }
            (Content::Fired { id, .. }, _) => {
                match with_store_timeout(self.inbox, self.store.find_pending(&self.inbox.key(id))).await? {
                    // New requests may share a run only if it has never been attempted. An operator might discard a run
                    // that has failed, and any requests that shared it would then be lost too.
                    Some(run) if run.state == PendingState::Waiting && run.message.attempt == 0 => NextRun::Waiting {
                        subject: run.message.subject,
                    },
                    _ => NextRun::Nothing,
                }
            }
        })
    }

    /// Deletes or defers the requests, and writes the job timers. Returns `false` if any of these rows has changed
    /// since it was read.
    async fn write_coalesced(&self, tx: &mut AnyTx, requests: &[RunRequest], changes: Changes) -> Result<bool> {
        let Changes { updates, mut deferred } = changes;
        for RunRequest { snapshot, .. } in requests {
            let key = snapshot.key();
            let previous = self.replace(tx, &key, deferred.remove(&key)).await?;
            if !has_same_content(previous.as_ref(), Some(snapshot)) {
                return Ok(false);
            }
        }
        for TimerUpdate { key, snapshot, slot } in updates {
            let due = slot.content.due();
            let previous = self.replace(tx, &key, Some((slot, due))).await?;
            if !has_same_content(previous.as_ref(), snapshot.as_ref()) {
                return Ok(false);
            }
        }
        // The remaining deferred requests were job timers until now.
        for (key, request) in deferred {
            self.replace(tx, &key, Some(request)).await?;
        }
        Ok(true)
    }
}

/// Returns whether two timer rows have the same content. Comparing headers is enough, because they include the kind of
/// row and the id of the timer's message.
fn has_same_content(row: Option<&PendingMessage>, other: Option<&PendingMessage>) -> bool {
    row.map(|row| &row.message.headers) == other.map(|row| &row.message.headers)
}
