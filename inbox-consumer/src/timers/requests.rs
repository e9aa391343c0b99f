//! Gathers the [requests](inbox_core::Inbox::request_run) for a job into one run.
//!
//! Each request has a slot of its own, which is due at once. In a shared one, requests would wait for each other, and a take would
//! pass over it for as long as they keep it locked. A round deletes them, and sets the timer in the job's slot, unless a run is
//! waiting. It looks for that run after the requests have committed, so the run starts after them.
//!
//! The job's slot has room for one timer. A request that this timer cannot serve is dropped, with a warning.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Content, Slot, whole};
use inbox_core::for_consumers::{self};
use inbox_core::operators::TimerRequest;
use inbox_core::{Key, NewMessage, PendingMessage, PendingState, Result};

use super::slots::Slots;
use crate::engine::store::{AnyTx, begin_own, with_store_timeout};

pub(crate) struct RunRequest {
    pub(super) snapshot: PendingMessage,
    run: Run,
}

/// The run that a request asks for, or that the timer of a job will start.
#[derive(Clone)]
struct Run {
    /// With a delay, an earlier run will do. Without one, `due` is also the earliest time.
    message: Box<NewMessage>,
    due: SystemTime,
}

/// What the slot of a job holds for new requests.
enum NextRun {
    Nothing,
    Timer(Run),
    /// A message that waits for its first attempt.
    Waiting {
        subject: String,
    },
}

/// What a round changes, besides deleting the requests.
#[derive(Default)]
struct Changes<'r> {
    updates: Vec<TimerUpdate>,
    dropped: Vec<DroppedRequest<'r>>,
}

struct DroppedRequest<'r> {
    name: &'r str,
    run: Run,
    next_subject: String,
}

/// A new timer for a job.
struct TimerUpdate {
    key: Key,
    /// The slot as it was read. If it has changed since, nothing must happen.
    snapshot: Option<PendingMessage>,
    slot: Slot,
}

impl RunRequest {
    /// Returns `None` for any other slot.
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

    /// Returns whether a run with this subject, which does not begin before `start`, makes this one needless.
    fn is_served_by(&self, subject: &str, start: SystemTime) -> bool {
        self.subject() == subject && (self.due <= whole(start) || !self.message.delay.is_zero())
    }

    /// Of two runs that are due together, the timer keeps the one that must not be brought forward.
    const fn rank(&self) -> (SystemTime, Duration) {
        (self.due, self.message.delay)
    }
}

impl Slots<'_> {
    /// Gathers requests in one transaction. It does nothing if one of the slots has changed meanwhile.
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
        let written = self.write_coalesced(&mut tx, requests, changes.updates).await;
        if !matches!(written, Ok(true)) {
            let _ = for_consumers::roll_back(self.inbox, tx).await;
            return written.map(drop);
        }
        // Before the commit, because a crash or a lost answer would leave no trace of them.
        for DroppedRequest {
            name,
            run,
            next_subject,
        } in changes.dropped
        {
            tracing::warn!(
                group = %self.inbox.group(), name, subject = run.subject(), next_subject,
                due = %humantime::format_rfc3339_millis(run.due),
                "dropping a request for a run, because the next run of its name has another subject or an earlier time; give \
                 each subject and each time a name of its own"
            );
        }
        for_consumers::commit(self.inbox, tx).await
    }

    /// Makes the earliest run that is still wanted the job's timer.
    async fn plan_job<'r>(
        &self,
        name: &'r str,
        mut wanted: Vec<&Run>,
        now: SystemTime,
        changes: &mut Changes<'r>,
    ) -> Result<()> {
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
        let dropped = runs.filter(|run| !run.is_served_by(next.subject(), next.due.max(now)));
        changes.dropped.extend(dropped.map(|run| DroppedRequest {
            name,
            run: run.clone(),
            next_subject: next.subject().into(),
        }));
        if timer.as_ref().is_none_or(|timer| next.rank() < timer.rank()) {
            let content = Content::Timer {
                message: next.message.clone(),
                at: Some(next.due),
            };
            let slot = Slot::new(name.into(), content);
            changes.updates.push(TimerUpdate { key, snapshot, slot });
        }
        Ok(())
    }

    async fn next_run(&self, row: Option<&PendingMessage>) -> Result<NextRun> {
        // No round takes a slot that somebody has discarded.
        let Some(row) = row.filter(|row| matches!(row.state, PendingState::Waiting | PendingState::Running)) else {
            return Ok(NextRun::Nothing);
        };
        let slot = Slot::read(row)?;
        Ok(match (slot.content, slot.request) {
            (Content::Timer { .. }, Some(TimerRequest::Cancel)) | (Content::Schedule(_), _) => NextRun::Nothing,
            (Content::Timer { message, at }, request) => {
                // One that an operator has asked to run is due already.
                let due = at.filter(|_| request.is_none()).unwrap_or(row.created_at);
                NextRun::Timer(Run { message, due })
            }
            (Content::Fired { id, .. }, _) => {
                match with_store_timeout(self.inbox, self.store.find_pending(&self.inbox.key(id))).await? {
                    // An operator who discards a failed run does not know of requests that came after its failure.
                    Some(run) if run.state == PendingState::Waiting && run.message.attempt == 0 => NextRun::Waiting {
                        subject: run.message.subject,
                    },
                    _ => NextRun::Nothing,
                }
            }
        })
    }

    /// Returns `false` if a slot has changed.
    async fn write_coalesced(
        &self,
        tx: &mut AnyTx,
        requests: &[RunRequest],
        updates: Vec<TimerUpdate>,
    ) -> Result<bool> {
        for RunRequest { snapshot, .. } in requests {
            let previous = self.replace(tx, &snapshot.key(), None).await?;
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
        Ok(true)
    }
}

/// The headers have the kind of a slot, and the id of its message.
fn has_same_content(row: Option<&PendingMessage>, other: Option<&PendingMessage>) -> bool {
    row.map(|row| &row.message.headers) == other.map(|row| &row.message.headers)
}
