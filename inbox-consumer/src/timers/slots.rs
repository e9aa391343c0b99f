//! [`Slots`]: reads and writes one shard's [slots](Slot).

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Content, Slot};
use inbox_core::for_consumers::{self, meter};
use inbox_core::store::Due;
use inbox_core::{
    ConsumerGroup, Enqueued, Error, ErrorKind, InboxStore, Key, MessageId, NewMessage, Pending, PendingMessage,
    PendingState, Result, Transactions,
};

use super::firing::{Firing, MIN_RECHECK_DELAY, pointer};
use crate::engine::store::{AnyInbox, AnyTx, begin_own, with_store_timeout};
use crate::timers::schedule::Schedule;

pub(crate) struct Slots<'a> {
    pub(super) inbox: &'a AnyInbox,
    pub(super) store: &'a dyn Pending<Tx = AnyTx>,
    /// The separate consumer group under which the timer and schedule rows are stored.
    pub(crate) group: ConsumerGroup,
    /// The schedules that this consumer declares.
    pub(super) schedules: &'a [Schedule],
}

/// The result of [`Slots::commit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitResult {
    Committed,
    /// Nothing was committed, because a timer's row has changed since it was read. Holds that timer's index in the
    /// batch.
    Conflict(usize),
}

impl<'a> Slots<'a> {
    /// Returns `None` if the store keeps no pending messages. Also returns `None` if the group's name is too long,
    /// because timers are stored under that name plus the suffix `/inbox-timers`.
    pub(crate) fn of(inbox: &'a AnyInbox, schedules: &'a [Schedule]) -> Option<Self> {
        Some(Self {
            inbox,
            store: inbox.store().pending()?,
            group: Slot::group(inbox.group()).ok()?,
            schedules,
        })
    }

    /// Decides what to do with a due timer row. Returns `None` if the row stores a schedule, which is handled
    /// separately.
    pub(super) async fn plan(&self, row: &PendingMessage, now: SystemTime) -> Result<Option<Firing>> {
        let slot = Slot::read(row)?;
        Ok(match slot.content {
            Content::Timer { message, at } => Some(Firing::for_timer(row.clone(), slot.request, (*message, at), now)),
            Content::Fired { id, .. } => Some(Firing::for_pointer(row.clone(), slot, self.state_of(id).await?, now)),
            Content::Schedule(_) => None,
        })
    }

    /// Returns the state of one of the group's messages, or `None` if the message is not pending.
    pub(super) async fn state_of(&self, id: MessageId) -> Result<Option<PendingState>> {
        let pending = with_store_timeout(self.inbox, self.store.find_pending(&self.inbox.key(id))).await?;
        Ok(pending.map(|pending| pending.state))
    }

    /// Fires a timer at the test kit's virtual time.
    pub(crate) async fn fire_at(&self, row: &PendingMessage, now: SystemTime) -> Result<()> {
        let firing = self.plan(row, now).await?;
        self.commit(firing.as_slice()).await.map(drop)
    }

    /// Applies the firings in order, in one transaction.
    pub(super) async fn commit(&self, firings: &[Firing]) -> Result<CommitResult> {
        let mut tx = begin_own(self.inbox).await?;
        let mut dead_letters = Vec::new();
        let written = self.write(&mut tx, firings, &mut dead_letters).await;
        if !matches!(written, Ok(CommitResult::Committed)) {
            let _ = for_consumers::roll_back(self.inbox, tx).await;
            return written;
        }
        for_consumers::commit(self.inbox, tx).await?;
        for dead in dead_letters {
            meter::dead_letter(&dead.group);
            let message_id = dead.message.original_id;
            tracing::error!(
                code = "timer_dead_lettered",
                group = %dead.group, message_id, error = dead.error,
                help = "Retry the dead letter only if it is not a duplicate. Give the timer a new id each time you set \
                        it.",
                "a timer fired with a message id that was already used; its message went to the dead letter queue \
                 unprocessed"
            );
        }
        if firings.iter().any(|firing| firing.message.is_some()) {
            self.inbox.wake_consumers();
        }
        Ok(CommitResult::Committed)
    }

    async fn write(
        &self,
        tx: &mut AnyTx,
        firings: &[Firing],
        dead_letters: &mut Vec<PendingMessage>,
    ) -> Result<CommitResult> {
        for (index, Firing { snapshot, next, .. }) in firings.iter().enumerate() {
            let previous = self.replace(tx, &snapshot.key(), next.clone()).await?;
            let is_same = |row: PendingMessage| {
                row.message.token == snapshot.message.token && row.message.headers == snapshot.message.headers
            };
            if !previous.is_some_and(is_same) {
                return Ok(CommitResult::Conflict(index));
            }
        }
        let with_message = firings
            .iter()
            .filter_map(|firing| Some((&firing.snapshot, firing.message.clone()?)));
        let (slots, messages): (Vec<_>, Vec<_>) = with_message.unzip();
        for (slot, (pending, result)) in slots.into_iter().zip(self.enqueue(tx, messages).await?) {
            if result == Enqueued::Duplicate {
                dead_letters.push(self.dead_letter(tx, slot, pending).await?);
            }
        }
        Ok(CommitResult::Committed)
    }

    /// Enqueues messages for the consumer's group, and returns each with its enqueue result.
    pub(super) async fn enqueue(
        &self,
        tx: &mut AnyTx,
        messages: Vec<NewMessage>,
    ) -> Result<Vec<(PendingMessage, Enqueued)>> {
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let into_pending = |message: NewMessage| message.into_pending(self.inbox.group().clone()).0;
        let messages: Vec<PendingMessage> = messages.into_iter().map(into_pending).collect();
        let batch: Vec<_> = messages.iter().map(|pending| (pending, Duration::ZERO)).collect();
        let results = with_store_timeout(self.inbox, self.inbox.store().enqueue_batch(tx, &batch)).await?;
        let results: Vec<Enqueued> = results.into_iter().collect::<Result<_>>()?;
        Ok(messages.into_iter().zip(results).collect())
    }

    /// Dead-letters a timer's message that was rejected as a duplicate when we tried to enqueue it.
    ///
    /// The application may have reused the id for a different message, so an operator must decide whether it should
    /// run. The dead letter gets a new id, because the original id is taken.
    async fn dead_letter(
        &self,
        tx: &mut AnyTx,
        slot: &PendingMessage,
        mut dead: PendingMessage,
    ) -> Result<PendingMessage> {
        let (name, message) = (&slot.message.original_id, &mut dead.message);
        message.id = MessageId::from_parts([message.id.to_string(), slot.message.token.to_string()])?;
        let (id, due) = (message.id, message.due_at().unwrap_or(slot.created_at));
        dead.state = PendingState::Dead;
        dead.error = format!(
            "the id of the timer {name:?} was used before; give each setting its own id. Retry this message unless it is a copy"
        );
        let park = async {
            let claim = self.inbox.store().try_claim(tx, &dead.group, id.into()).await?;
            Ok(claim.is_new() && self.store.park_batch(tx, &[(&dead, Duration::ZERO)]).await? == [true])
        };
        if !with_store_timeout(self.inbox, park).await? {
            return Err(Error::new(ErrorKind::Conflict, "another consumer is firing the timer"));
        }
        let pointer = (pointer(name, id, due), Due::After(MIN_RECHECK_DELAY));
        self.replace(tx, &slot.key(), Some(pointer)).await.map(|_| dead)
    }

    pub(super) async fn replace(
        &self,
        tx: &mut AnyTx,
        key: &Key,
        new: Option<(Slot, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let new = new.map(|(slot, due)| (slot.into_row(key), due));
        let new = new.as_ref().map(|(row, due)| (row, *due));
        with_store_timeout(self.inbox, self.store.replace(tx, key, new)).await
    }
}
