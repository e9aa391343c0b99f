//! [`Slots`]: reads and changes the timers and schedules of one shard.

use std::time::SystemTime;

use inbox_core::for_consumers::timers::{Content, Slot};
use inbox_core::for_consumers::{self, answer, meter};
use inbox_core::store::Due;
use inbox_core::{
    ConsumerGroup, Enqueued, Error, ErrorKind, Inbox, Key, MessageId, Pending, PendingMessage, PendingState, Result,
    Transactions,
};

use super::Schedule;
use super::firing::{FIRST_LOOK, Firing, Work, pointer};

pub(crate) struct Slots<'a, S: Transactions> {
    pub(super) inbox: &'a Inbox<S>,
    pub(super) store: &'a dyn Pending<Tx = S::Tx>,
    /// The group that has the slots.
    pub(crate) group: ConsumerGroup,
    pub(super) schedules: &'a [Schedule],
}

/// The result of [`Slots::commit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Committed {
    All,
    /// The slot at this place has changed since it was read.
    NoneBecauseOf(usize),
}

impl<'a, S: Transactions> Slots<'a, S> {
    /// Returns `None` if the group cannot have timers.
    pub(crate) fn of(inbox: &'a Inbox<S>, schedules: &'a [Schedule]) -> Option<Self> {
        Some(Self {
            inbox,
            store: inbox.store().pending().filter(|store| store.can_replace())?,
            group: Slot::group(inbox.group()).ok()?,
            schedules,
        })
    }

    /// Creates the slots of new schedules, and makes those with other times due, so that they are rewritten.
    pub(crate) async fn declare(&self) -> Result<()> {
        for schedule in self.schedules {
            let key = Slot::of_schedule(self.inbox.group(), schedule.name())?;
            let Some(row) = answer(self.inbox, self.store.find_pending(&key)).await? else {
                self.create(&key, schedule).await?;
                continue;
            };
            let is_same =
                matches!(Slot::read(&row)?.content, Content::Schedule { rule, .. } if rule == schedule.rule());
            // Somebody may have discarded it with an older program.
            if !is_same || !matches!(row.state, PendingState::Waiting | PendingState::Running) {
                answer(self.inbox, self.store.retry(&key)).await?;
            }
        }
        Ok(())
    }

    async fn create(&self, key: &Key, schedule: &Schedule) -> Result<()> {
        let content = Content::Schedule {
            rule: schedule.rule(),
            next: None,
        };
        let (due, slot) = (content.due(), Slot::new(schedule.name().into(), content));
        let mut tx = answer(self.inbox, self.inbox.store().begin()).await?;
        match self.replace(&mut tx, key, Some((slot, due))).await {
            Ok(None) => for_consumers::commit(self.inbox, tx).await,
            // Another process was faster.
            other => for_consumers::roll_back(self.inbox, tx).await.and(other.map(drop)),
        }
    }

    /// Decides about a due slot. Returns `None` for a schedule that this consumer does not declare.
    pub(super) async fn plan(&self, row: PendingMessage, now: SystemTime) -> Result<Option<Firing>> {
        let (slot, group) = (Slot::read(&row)?, self.inbox.group());
        Ok(Some(match slot.content {
            Content::Timer { message, at } => Firing::of_timer(row, slot.request, (*message, at), now),
            Content::Fired { id, .. } => {
                let pending = answer(self.inbox, self.store.find_pending(&self.inbox.key(id))).await?;
                Firing::of_pointer(row, slot, pending.map(|pending| pending.state), now)
            }
            Content::Schedule { rule, next } => {
                let Some(schedule) = self.schedules.iter().find(|schedule| schedule.name() == slot.name) else {
                    return Ok(None);
                };
                Firing::of_schedule(row, slot.request, (&rule, next), (schedule, group), now)?
            }
        }))
    }

    /// Fires a slot at the time of a test. Does nothing for a schedule that is not declared.
    pub(crate) async fn fire_at(&self, row: PendingMessage, now: SystemTime) -> Result<()> {
        let firing = self.plan(row, now).await?;
        self.commit(firing.as_slice()).await.map(drop)
    }

    /// Carries the firings out in one transaction.
    pub(super) async fn commit(&self, firings: &[Firing]) -> Result<Committed> {
        let mut tx = answer(self.inbox, self.inbox.store().begin()).await?;
        let mut dead_letters = Vec::new();
        for (place, firing) in firings.iter().enumerate() {
            let stopped = match self.write(&mut tx, firing, &mut dead_letters).await {
                Ok(true) => continue,
                Ok(false) => Ok(Committed::NoneBecauseOf(place)),
                Err(error) => Err(error),
            };
            let _ = for_consumers::roll_back(self.inbox, tx).await;
            return stopped;
        }
        for_consumers::commit(self.inbox, tx).await?;
        for PendingMessage {
            group, message, error, ..
        } in dead_letters
        {
            meter::dead_letter(&group);
            tracing::error!(%group, message_id = message.original_id, error, "the timer is a dead letter now");
        }
        if firings.iter().any(|firing| !matches!(firing.work, Work::Nothing)) {
            self.inbox.wake_consumers();
        }
        Ok(Committed::All)
    }

    /// Returns `false` if the slot has changed. The transaction must then be rolled back.
    async fn write(&self, tx: &mut S::Tx, firing: &Firing, dead_letters: &mut Vec<PendingMessage>) -> Result<bool> {
        let (seen, group) = (&firing.seen, self.inbox.group());
        let previous = self.replace(tx, &seen.key(), firing.next.clone()).await?;
        let is_same = |row: PendingMessage| {
            (row.message.token, &row.message.headers) == (seen.message.token, &seen.message.headers)
        };
        if !previous.is_some_and(is_same) {
            return Ok(false);
        }
        match &firing.work {
            Work::Nothing => {}
            Work::Timer(message) => {
                let (pending, delay) = message.clone().into_pending(group.clone());
                if answer(self.inbox, self.inbox.store().enqueue(tx, &pending, delay)).await? == Enqueued::Duplicate {
                    dead_letters.push(self.give_up(tx, seen, pending).await?);
                }
            }
            Work::Runs(runs, key, pointer) => {
                let runs: Vec<_> = runs.iter().map(|run| run.clone().into_pending(group.clone())).collect();
                let runs: Vec<_> = runs.iter().map(|(pending, delay)| (pending, *delay)).collect();
                answer(self.inbox, self.inbox.store().enqueue_batch(tx, &runs)).await?;
                let pointer = (Slot::clone(pointer), Due::After(FIRST_LOOK));
                self.replace(tx, key, Some(pointer)).await?;
            }
        }
        Ok(true)
    }

    /// Keeps the message of a timer whose id is taken, as a dead letter with another id. Only a person can tell whether it is a
    /// copy.
    async fn give_up(&self, tx: &mut S::Tx, slot: &PendingMessage, mut dead: PendingMessage) -> Result<PendingMessage> {
        let (name, message) = (&slot.message.original_id, &mut dead.message);
        message.id = MessageId::from_parts([message.id.to_string(), slot.message.token.to_string()])?;
        let (id, due) = (message.id, message.due_at().unwrap_or(slot.created_at));
        dead.state = PendingState::Dead;
        dead.error = format!(
            "the id of the timer {name:?} was used before; give each setting its own id. Retry this message unless it is a copy"
        );
        let park = async {
            let claim = self.inbox.store().try_claim(tx, &dead.group, id.into()).await?;
            Ok(claim.is_new() && self.store.park(tx, &dead, std::time::Duration::ZERO).await?)
        };
        if !answer(self.inbox, park).await? {
            return Err(Error::new(ErrorKind::Conflict, "another consumer is firing the timer"));
        }
        let pointer = (pointer(name, id, due), Due::After(FIRST_LOOK));
        self.replace(tx, &slot.key(), Some(pointer)).await.map(|_| dead)
    }

    async fn replace(&self, tx: &mut S::Tx, key: &Key, new: Option<(Slot, Due)>) -> Result<Option<PendingMessage>> {
        let new = new.map(|(slot, due)| (slot.into_row(key), due));
        let new = new.as_ref().map(|(row, due)| (row, *due));
        answer(self.inbox, self.store.replace(tx, key, new)).await
    }
}
