//! [`Timeline`]: the test kit's virtual clock. It simulates the passage of time on any store by making the next delayed
//! message due or firing the next timer.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use inbox_core::for_consumers::AgeHint;
use inbox_core::for_consumers::timers::{Content, Slot};
use inbox_core::store::change_one;
use inbox_core::{
    ConsumerGroup, Key, Message, PendingChange, PendingMessage, PendingState, Result, ScanPage, Scanned, Transactions,
};

use crate::engine::store::AnyInbox;
use crate::timers::schedule::Schedule;
use crate::timers::{EvaluationContext, RunRequest, Slots};

const PAGE_SIZE: u32 = 1_000;

/// A scan returns timers of up to this size with their content, which saves a read for each.
const SMALL_TIMER_BYTES: u32 = 16 * 1024;

const SAME_TIME_TOLERANCE: Duration = Duration::from_millis(500);

/// How far the virtual clock may advance.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Horizon {
    /// Until no delayed messages or timers remain. Schedules recur forever, so in this mode they run only at an
    /// operator's request.
    UntilIdle,
    Until(Duration),
}

#[derive(Default)]
pub(super) struct Timeline {
    /// The wall-clock time at which the virtual clock starts. `None` means the current time.
    pub(super) start: Option<SystemTime>,
    /// The virtual time elapsed since `start`.
    now: Duration,
    /// The virtual due time of each waiting message or timer, by its row's key and fencing token. The token changes
    /// whenever the message runs or the timer is set again, so each new wait gets a new due time.
    due: HashMap<(Key, i64), Duration>,
    /// The virtual time at which each stored message was first seen. The store's own timestamps are real time.
    arrivals: Arc<HashMap<Key, Duration>>,
}

/// The state of a [`Timeline`] while a consumer runs, which gives messages their virtual [age](Message::age).
pub(super) struct Ages {
    group: ConsumerGroup,
    time: SystemTime,
    now: Duration,
    arrivals: Arc<HashMap<Key, Duration>>,
}

impl Ages {
    /// Returns a clone of `message` that reports its age on the virtual clock.
    pub(super) fn apply(&self, message: &Message) -> Message {
        let age = if let Some(due) = message.due_at() {
            between(due, self.time)
        } else {
            // The timeline looks at the store before each skip, so an unknown message has arrived since the last skip.
            let arrival = self.arrivals.get(&Key::new(self.group.clone(), message.id));
            arrival.map_or(Duration::ZERO, |arrival| self.now.saturating_sub(*arrival))
        };
        let mut message = message.clone();
        AgeHint::Virtual(age).attach(&mut message);
        message
    }
}

/// A message, timer or schedule that is waiting for its due time.
enum Waiting {
    Message(Key),
    /// The index of the timer's inbox, and the timer's row.
    Timer(usize, Box<PendingMessage>),
    /// An index into the list of schedules, and the schedule's row if it had one.
    Schedule(usize, Option<Box<PendingMessage>>),
}

impl Waiting {
    /// Returns a timer's absolute due time, if it has one. Timers that were set for a past time are all due at once on
    /// the virtual clock, so we sort them by this time.
    fn time(&self) -> Option<SystemTime> {
        match self {
            Self::Timer(_, row) => row.message.published_at,
            Self::Message(_) | Self::Schedule(..) => None,
        }
    }
}

impl Timeline {
    pub(super) const fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn ages(&self, group: &ConsumerGroup) -> Ages {
        Ages {
            group: group.clone(),
            time: self.time(),
            now: self.now,
            arrivals: Arc::clone(&self.arrivals),
        }
    }

    /// Advances the clock to the next delayed message, timer or schedule, and triggers it. Returns `false` if nothing
    /// is due within `horizon`.
    ///
    /// Call this only while no consumer is running. Each inbox comes with a current [`scan`] of its group. `schedules`
    /// are the schedules of the first inbox.
    ///
    /// The future is boxed, because an `async fn` would be recompiled in every application's tests.
    pub(super) fn skip<'a>(
        &'a mut self,
        inboxes: [(&'a AnyInbox, Vec<Scanned>); 2],
        schedules: &'a [Schedule],
        horizon: Horizon,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.skip_to_next(inboxes, schedules, horizon))
    }

    async fn skip_to_next(
        &mut self,
        inboxes: [(&AnyInbox, Vec<Scanned>); 2],
        schedules: &[Schedule],
        horizon: Horizon,
    ) -> Result<bool> {
        let store = inboxes[0].0.store().pending();
        let slots = [Slots::of(inboxes[0].0, schedules), Slots::of(inboxes[1].0, &[])];
        let mut waiting = Vec::new();
        for (index, (inbox, messages)) in inboxes.into_iter().enumerate() {
            let Some(slots) = &slots[index] else {
                waiting.extend(self.messages(messages));
                continue;
            };
            let rows = self.slot_rows(inbox, slots).await?;
            if index == 0 {
                waiting.extend(self.schedules(inbox, slots, schedules, &rows, horizon).await?);
            }
            waiting.extend(self.messages(messages));
            let timers = self.timers(slots, rows).await?.into_iter();
            waiting.extend(timers.map(|(due, row)| (due, Waiting::Timer(index, Box::new(row)))));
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
            match (waiting, store) {
                // Messages that were enqueued together with the same delay get slightly different due times. The
                // tolerance makes them all due at once.
                (Waiting::Message(key), Some(store)) if due < self.now + SAME_TIME_TOLERANCE => {
                    change_one(store, &key, PendingChange::Retry).await?;
                }
                (Waiting::Timer(index, row), _) if due <= self.now => {
                    if let Some(slots) = &slots[index] {
                        self.fire(slots, *row).await?;
                    }
                }
                (Waiting::Schedule(index, row), _) if due <= self.now => {
                    if let Some(slots) = &slots[0] {
                        let (schedule, context) = (&schedules[index], self.evaluation_context(false));
                        // The row is outdated if we have registered the schedule since we read it.
                        if slots
                            .evaluate_row(schedule, row.as_deref(), context, None)
                            .await?
                            .is_none()
                        {
                            slots.evaluate(schedule, context, None).await?;
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(true)
    }

    /// Registers the schedules in the store without enqueuing runs, and returns their virtual due times.
    async fn schedules(
        &self,
        inbox: &AnyInbox,
        slots: &Slots<'_>,
        schedules: &[Schedule],
        rows: &[PendingMessage],
        horizon: Horizon,
    ) -> Result<Vec<(Duration, Waiting)>> {
        let mut waiting = Vec::new();
        for (index, schedule) in schedules.iter().enumerate() {
            let key = Slot::of_schedule(inbox.group(), schedule.name())?;
            let row = rows.iter().find(|row| row.message.id == key.id());
            let due = match slots
                .evaluate_row(schedule, row, self.evaluation_context(true), None)
                .await?
            {
                Some(evaluation) if evaluation.has_request => self.now,
                Some(evaluation) if horizon != Horizon::UntilIdle => {
                    between(self.start.unwrap_or_else(SystemTime::now), evaluation.due)
                }
                _ => continue,
            };
            waiting.push((due, Waiting::Schedule(index, row.cloned().map(Box::new))));
        }
        Ok(waiting)
    }

    /// Returns the context for evaluating a schedule at the virtual time. With `is_paused`, the evaluation enqueues no
    /// runs.
    fn evaluation_context(&self, is_paused: bool) -> EvaluationContext {
        EvaluationContext {
            tracks_lateness: false,
            ..EvaluationContext::new(self.time(), is_paused)
        }
    }

    fn time(&self) -> SystemTime {
        self.start.unwrap_or_else(SystemTime::now) + self.now
    }

    /// Returns each waiting message and its virtual due time. Omits a message that is queued behind an earlier message
    /// with the same ordering key.
    fn messages(&mut self, mut queued: Vec<Scanned>) -> Vec<(Duration, Waiting)> {
        queued.retain(|stored| matches!(stored.pending.state, PendingState::Waiting | PendingState::Dead));
        let arrivals = Arc::make_mut(&mut self.arrivals);
        for stored in &queued {
            arrivals.entry(stored.pending.key()).or_insert(self.now);
        }
        queued.retain(|stored| stored.pending.state == PendingState::Waiting || stored.pending.blocks_key);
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
        heads
    }

    /// Returns the rows of unfired timers with their virtual due times. Also deletes the rows of fired timers whose
    /// messages have been processed.
    async fn timers(
        &mut self,
        slots: &Slots<'_>,
        rows: Vec<PendingMessage>,
    ) -> Result<Vec<(Duration, PendingMessage)>> {
        let mut timers = Vec::new();
        let start = self.start.unwrap_or_else(SystemTime::now);
        for row in rows.into_iter().filter(|row| row.state == PendingState::Waiting) {
            let slot = Slot::read(&row)?;
            let due = match &slot.content {
                Content::Fired { .. } => {
                    self.fire(slots, row).await?;
                    continue;
                }
                Content::Schedule(_) => continue,
                // A deferred request is coalesced again after its job's timer has fired.
                Content::Timer { .. } if RunRequest::of(&row).is_some() => continue,
                Content::Timer { .. } if slot.request.is_some() => self.now,
                Content::Timer { message, at: None } => self.remember(&row, self.now + message.delay),
                Content::Timer { at: Some(time), .. } => between(start, *time),
            };
            timers.push((due, row));
        }
        Ok(timers)
    }

    /// Returns the rows of timers and schedules, after merging the stored `Inbox::request_run` requests into one timer
    /// per job. Treats each request as made at the current virtual time.
    async fn slot_rows(&self, inbox: &AnyInbox, slots: &Slots<'_>) -> Result<Vec<PendingMessage>> {
        let rows = read_whole(inbox, &slots.group).await?;
        // The virtual time includes the real time. Requests with equal delays must still get equal due times.
        let (now, mut has_requests) = (self.time(), false);
        for mut row in rows.iter().filter(|row| row.state == PendingState::Waiting).cloned() {
            row.created_at = now;
            if let Some(request) = RunRequest::of(&row) {
                slots.coalesce(&[request], now).await?;
                has_requests = true;
            }
        }
        if has_requests {
            read_whole(inbox, &slots.group).await
        } else {
            Ok(rows)
        }
    }

    /// Fires a timer at the current virtual time.
    ///
    /// The firing code computes a relative timer's due time as `created_at` plus the delay. The stored `created_at` is
    /// real time, so we replace it with a value that makes the timer due now.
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

/// Returns the messages of the inbox's group in all states, without their content.
pub(super) async fn scan(inbox: &AnyInbox) -> Result<Vec<Scanned>> {
    scan_group(inbox, inbox.group(), 0).await
}

/// Returns the messages of a group in all states, with their content.
async fn read_whole(inbox: &AnyInbox, group: &ConsumerGroup) -> Result<Vec<PendingMessage>> {
    let mut rows = Vec::new();
    for Scanned { pending, is_whole, .. } in scan_group(inbox, group, SMALL_TIMER_BYTES).await? {
        match inbox.store().pending() {
            Some(store) if !is_whole => rows.extend(store.find_pending(&pending.key()).await?),
            _ => rows.push(pending),
        }
    }
    Ok(rows)
}

async fn scan_group(inbox: &AnyInbox, group: &ConsumerGroup, whole_below: u32) -> Result<Vec<Scanned>> {
    let mut all = Vec::new();
    let Some(store) = inbox.store().pending() else {
        return Ok(all);
    };
    loop {
        let request = ScanPage::new(None, all.last(), PAGE_SIZE).whole_below(whole_below);
        let page = store.scan_pending(group, request).await?;
        let is_last = page.len() < PAGE_SIZE as usize;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}
