//! The row of a pending message, and how it is stored.

use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, Headers, Message, MessageId, PendingMessage, PendingState, duration_to_micros, from_ticks, to_ticks,
};
use redb::{ReadableTable, TableDefinition};

use crate::step1_required::{DbResult, Id, MICROSECOND, id_of};

/// One row per message that still needs work. [`Row::columns`] names the columns.
pub(crate) const ROWS: TableDefinition<Id, Columns> = TableDefinition::new("inbox_pending");

/// The headers as JSON, and the payload. They have a table of their own, because a row changes with every attempt.
pub(super) const CONTENTS: TableDefinition<Id, Content> = TableDefinition::new("inbox_pending_contents");

pub(crate) type Columns<'a> = (Place<'a>, Progress<'a>, Source<'a>);
type Place<'a> = (i64, i64, Option<&'a str>, bool);
type Progress<'a> = (&'a str, Option<i64>, u32, i64, &'a str);
type Source<'a> = (&'a str, &'a str, &'a str, Option<i64>);
pub(super) type Content<'a> = (&'a str, &'a [u8]);

/// A pending message without its headers and payload.
#[derive(Clone)]
pub(crate) struct Row {
    pub(crate) pending: PendingMessage,
    /// The order in which messages were parked. A time is not enough, because two messages can have the same one.
    pub(crate) position: i64,
}

impl Row {
    pub(super) fn id(&self) -> Id<'_> {
        id_of(&self.pending.group, self.pending.message.id)
    }

    /// One time says both when a waiting message is due, and when a lease expires. So a message whose consumer has crashed
    /// is due again without anyone's help.
    pub(crate) fn is_due(&self, now: SystemTime) -> bool {
        self.pending.available_at.is_some_and(|at| at <= now)
    }

    pub(crate) fn is_held(&self) -> bool {
        matches!(self.pending.state, PendingState::Running | PendingState::Leased)
    }

    /// The time does not matter: an expired lease is valid until someone else takes the message.
    pub(super) fn is_held_with(&self, token: i64) -> bool {
        self.is_held() && self.pending.message.token == token
    }

    /// Returns the ordering key whose later messages must wait for this one.
    pub(crate) fn queue(&self) -> Option<&str> {
        let is_active = matches!(self.pending.state, PendingState::Waiting | PendingState::Running);
        let key = self.pending.ordering_key.as_deref();
        key.filter(|_| is_active || self.pending.blocks_key)
    }

    /// Returns whether a purge deletes this row: a message that was discarded, or a lease that ended, before `cutoff`.
    pub(crate) fn has_ended(&self, cutoff: SystemTime) -> bool {
        let can_end = matches!(self.pending.state, PendingState::Discarded | PendingState::Leased);
        can_end && self.pending.available_at.is_some_and(|at| at < cutoff)
    }

    pub(super) fn with_content(
        self,
        contents: &impl ReadableTable<Id<'static>, Content<'static>>,
    ) -> DbResult<PendingMessage> {
        let content = contents.get(self.id())?;
        let mut pending = self.pending;
        // A leased message has none, because the broker still has it.
        if let Some(content) = content {
            let (headers, payload) = content.value();
            pending.message.headers = Headers::from_json(headers).map_err(corrupted)?;
            pending.message.payload = payload.to_vec();
        }
        Ok(pending)
    }

    pub(super) fn columns(&self) -> Columns<'_> {
        let (pending, message) = (&self.pending, &self.pending.message);
        (
            (
                self.position,
                ticks(pending.created_at),
                pending.ordering_key.as_deref(),
                pending.blocks_key,
            ),
            (
                pending.state.as_str(),
                pending.available_at.map(ticks),
                message.attempt,
                message.token,
                &pending.error,
            ),
            (
                &message.original_id,
                &message.subject,
                &message.origin,
                message.published_at.map(ticks),
            ),
        )
    }

    pub(super) fn from_columns((group, id): Id, (place, progress, source): Columns) -> DbResult<Self> {
        let (position, created_at, ordering_key, blocks_key) = place;
        let (state, available_at, attempt, token, error) = progress;
        let (original_id, subject, origin, published_at) = source;
        let time = |ticks| from_ticks(ticks, MICROSECOND);

        let mut message = Message::new(MessageId::from_uuid(Uuid::from_bytes(id)).map_err(corrupted)?, []);
        (message.original_id, message.subject, message.origin) = (original_id.into(), subject.into(), origin.into());
        (message.attempt, message.token, message.published_at) = (attempt, token, published_at.and_then(time));
        let state = PendingState::from_name(state).ok_or_else(|| corrupted(state))?;
        let mut pending = PendingMessage::new(ConsumerGroup::new(group).map_err(corrupted)?, message, state);
        (pending.ordering_key, pending.blocks_key) = (ordering_key.map(Into::into), blocks_key);
        pending.error = error.into();
        pending.created_at = time(created_at).ok_or_else(|| corrupted(created_at))?;
        pending.available_at = available_at.and_then(time);
        Ok(Self { pending, position })
    }
}

pub(crate) fn get(rows: &impl ReadableTable<Id<'static>, Columns<'static>>, id: Id) -> DbResult<Option<Row>> {
    let columns = rows.get(id)?;
    columns
        .map(|columns| Row::from_columns(id, columns.value()))
        .transpose()
}

pub(super) fn of_group(
    rows: &impl ReadableTable<Id<'static>, Columns<'static>>,
    group: &ConsumerGroup,
) -> DbResult<Vec<Row>> {
    let mut found = Vec::new();
    for entry in rows.range((group.as_str(), [0; 16])..=(group.as_str(), [0xff; 16]))? {
        let (id, columns) = entry?;
        found.push(Row::from_columns(id.value(), columns.value())?);
    }
    Ok(found)
}

pub(crate) fn ticks(time: SystemTime) -> i64 {
    to_ticks(time, MICROSECOND)
}

/// Users can ask for any pause, even `Duration::MAX`. `duration_to_micros` limits it, so that the sum cannot overflow.
pub(super) fn later(now: SystemTime, pause: Duration) -> SystemTime {
    now + Duration::from_micros(duration_to_micros(pause).unsigned_abs())
}

pub(crate) fn corrupted(what: impl std::fmt::Display) -> redb::Error {
    redb::Error::Corrupted(format!("a table of the inbox has an invalid value: {what}"))
}
