//! [`Timeline`]: lets time pass on any store, by making the next delayed message due, or by firing the next timer.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use inbox_core::for_consumers::timers::{Content, Slot};
use inbox_core::{ConsumerGroup, Key, PendingMessage, PendingState, Result, ScanPage, Scanned, Transactions};

use crate::engine::store::AnyInbox;
use crate::timers::schedule::Schedule;
use crate::timers::{EvaluationContext, RunRequest, Slots};

const PAGE_SIZE: u32 = 1_000;

const SAME_TIME_TOLERANCE: Duration = Duration::from_millis(500);

/// How far time may pass.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Horizon {
    /// Until nothing is left. Schedules never end, so they do not run.
    UntilIdle,
    Until(Duration),
}

#[derive(Default)]
pub(super) struct Timeline {
    /// The time at which nothing was skipped. Without it, that is the present.
    pub(super) start: Option<SystemTime>,
    /// The time that was skipped.
    now: Duration,
    /// When each waiting message is due on this timeline. Its token changes with each run, and with each setting.
    due: HashMap<(Key, i64), Duration>,
}

/// Something that waits only for its time.
enum Waiting {
    Message(Key),
    /// With the position of its inbox.
    Timer(usize, Box<PendingMessage>),
    /// With its place among the schedules.
    Schedule(usize),
}

impl Waiting {
    /// Timers for the past are all due at once, and still fire in the order of their times.
    fn time(&self) -> Option<SystemTime> {
        match self {
            Self::Timer(_, row) => row.message.published_at,
            Self::Message(_) | Self::Schedule(_) => None,
        }
    }
}

impl Timeline {
    pub(super) const fn now(&self) -> Duration {
        self.now
    }

    /// Skips to the next message or timer. Returns `false` if there is none before the horizon. No consumer may be running.
    /// The schedules belong to the first inbox.
    ///
    /// It is boxed, because each application's tests would compile an `async fn` again.
    pub(super) fn skip<'a>(
        &'a mut self,
        inboxes: &'a [&AnyInbox],
        schedules: &'a [Schedule],
        horizon: Horizon,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.skip_to_next(inboxes, schedules, horizon))
    }

    async fn skip_to_next(&mut self, inboxes: &[&AnyInbox], schedules: &[Schedule], horizon: Horizon) -> Result<bool> {
        let slots_for = |(index, inbox)| Slots::of(inbox, if index == 0 { schedules } else { &[] });
        let slots: Vec<Option<Slots>> = inboxes.iter().copied().enumerate().map(slots_for).collect();
        let mut waiting = Vec::new();
        if let Some(slots) = &slots[0] {
            waiting.extend(self.schedules(slots, schedules, horizon).await?);
        }
        for (index, inbox) in inboxes.iter().enumerate() {
            waiting.extend(self.messages(inbox).await?);
            if let Some(slots) = &slots[index] {
                let timers = self.timers(inbox, slots).await?.into_iter();
                waiting.extend(timers.map(|(due, row)| (due, Waiting::Timer(index, Box::new(row)))));
            }
        }
        let present = self.time();
        waiting.sort_by_key(|(due, waiting)| {
            (
                self.now.max(*due),
                waiting.time().filter(|time| *time < present).unwrap_or(present),
            )
        });
        let next = waiting.first().map(|(due, _)| *due);
        let next = match horizon {
            Horizon::Until(end) if next.is_none_or(|next| end < next) => {
                self.now = self.now.max(end);
                return Ok(false);
            }
            _ => next,
        };
        let Some(next) = next else { return Ok(false) };
        self.now = self.now.max(next);
        for (due, waiting) in waiting {
            match (waiting, inboxes[0].store().pending()) {
                // Messages that were enqueued together are due together.
                (Waiting::Message(key), Some(store)) if due < self.now + SAME_TIME_TOLERANCE => {
                    store.retry(&key).await?;
                }
                (Waiting::Timer(index, row), _) if due <= self.now => {
                    if let Some(slots) = &slots[index] {
                        self.fire(slots, *row).await?;
                    }
                }
                (Waiting::Schedule(index), _) if due <= self.now => {
                    if let Some(slots) = &slots[0] {
                        slots
                            .evaluate(&schedules[index], self.evaluation_context(false), None)
                            .await?;
                    }
                }
                _ => {}
            }
        }
        Ok(true)
    }

    /// Declares the schedules, and returns when they are due.
    async fn schedules(
        &self,
        slots: &Slots<'_>,
        schedules: &[Schedule],
        horizon: Horizon,
    ) -> Result<Vec<(Duration, Waiting)>> {
        let mut waiting = Vec::new();
        for (index, schedule) in schedules.iter().enumerate() {
            let due = match slots.evaluate(schedule, self.evaluation_context(true), None).await? {
                Some(evaluation) if evaluation.has_request => self.now,
                Some(evaluation) if horizon != Horizon::UntilIdle => {
                    between(self.start.unwrap_or_else(SystemTime::now), evaluation.due)
                }
                _ => continue,
            };
            waiting.push((due, Waiting::Schedule(index)));
        }
        Ok(waiting)
    }

    /// A visit during a pause fires nothing.
    fn evaluation_context(&self, is_paused: bool) -> EvaluationContext {
        EvaluationContext::new(self.time(), is_paused)
    }

    fn time(&self) -> SystemTime {
        self.start.unwrap_or_else(SystemTime::now) + self.now
    }

    /// Returns the waiting messages that are the first of their ordering keys, and when they are due.
    async fn messages(&mut self, inbox: &AnyInbox) -> Result<Vec<(Duration, Waiting)>> {
        let mut queued = scan(inbox, inbox.group(), PendingState::Waiting).await?;
        let dead = scan(inbox, inbox.group(), PendingState::Dead).await?;
        queued.extend(dead.into_iter().filter(|dead| dead.pending.blocks_key));
        queued.sort_by_key(|queued| (queued.position, queued.pending.created_at));
        let (mut heads, mut keys) = (Vec::new(), HashSet::new());
        for Scanned { pending, .. } in queued {
            let is_first = pending.ordering_key.clone().is_none_or(|key| keys.insert(key));
            let Some(available_at) = pending.available_at else {
                continue;
            };
            let due = self.remember(&pending, self.now + between(SystemTime::now(), available_at));
            heads.extend(is_first.then(|| (due, Waiting::Message(pending.key()))));
        }
        Ok(heads)
    }

    /// Returns the slots of timers, and when they are due. Removes those that point to processed messages.
    async fn timers(&mut self, inbox: &AnyInbox, slots: &Slots<'_>) -> Result<Vec<(Duration, PendingMessage)>> {
        let mut timers = Vec::new();
        let Some(store) = inbox.store().pending() else {
            return Ok(timers);
        };
        self.coalesce_requests(inbox, slots).await?;
        let start = self.start.unwrap_or_else(SystemTime::now);
        for listed in scan(inbox, &slots.group, PendingState::Waiting).await? {
            let Some(row) = store.find_pending(&listed.pending.key()).await? else {
                continue;
            };
            let slot = Slot::read(&row)?;
            let due = match &slot.content {
                Content::Fired { .. } => {
                    self.fire(slots, row).await?;
                    continue;
                }
                Content::Schedule(_) => continue,
                Content::Timer { .. } if slot.request.is_some() => self.now,
                Content::Timer { message, at: None } => self.remember(&row, self.now + message.delay),
                Content::Timer { at: Some(time), .. } => between(start, *time),
            };
            timers.push((due, row));
        }
        Ok(timers)
    }

    /// Gathers requests as if they had been made on this timeline.
    async fn coalesce_requests(&self, inbox: &AnyInbox, slots: &Slots<'_>) -> Result<()> {
        let Some(store) = inbox.store().pending() else {
            return Ok(());
        };
        for listed in scan(inbox, &slots.group, PendingState::Waiting).await? {
            let Some(mut row) = store.find_pending(&listed.pending.key()).await? else {
                continue;
            };
            row.created_at = self.time();
            if let Some(request) = RunRequest::of(&row) {
                slots.coalesce(&[request], row.created_at).await?;
            }
        }
        Ok(())
    }

    /// Fires a slot as if it had been written on this timeline.
    async fn fire(&self, slots: &Slots<'_>, mut row: PendingMessage) -> Result<()> {
        let (now, slot) = (self.time(), Slot::read(&row)?);
        row.created_at = match &slot.content {
            Content::Timer { message, .. } => now - message.delay,
            _ => now,
        };
        slots.fire_at(&row, now).await
    }

    fn remember(&mut self, pending: &PendingMessage, due: Duration) -> Duration {
        *self.due.entry((pending.key(), pending.message.token)).or_insert(due)
    }
}

fn between(start: SystemTime, end: SystemTime) -> Duration {
    end.duration_since(start).unwrap_or_default()
}

/// Returns the messages of a group in one state, without their content.
pub(super) async fn scan(inbox: &AnyInbox, group: &ConsumerGroup, state: PendingState) -> Result<Vec<Scanned>> {
    let mut all = Vec::new();
    let Some(store) = inbox.store().pending() else {
        return Ok(all);
    };
    loop {
        let page = store
            .scan_pending(group, ScanPage::new(Some(state), all.last(), PAGE_SIZE))
            .await?;
        let is_last = page.len() < PAGE_SIZE as usize;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}
