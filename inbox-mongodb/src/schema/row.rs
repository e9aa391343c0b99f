//! The document format of pending messages.

use std::time::SystemTime;

use inbox_core::store::internal::cut_error;
use inbox_core::{
    ConsumerGroup, Error, ErrorKind, Headers, Lease, Message, MessageId, PendingMessage, PendingState, Result,
    stored_ordering_key,
};
use mongodb::bson::{Binary, Bson, DateTime, Document, bson, doc};
use serde::{Deserialize, Serialize};

use super::record::{Id, StoredKey, binary};
use super::time::{from_micros, to_micros};

/// MongoDB limits a document to 16 MiB. We reserve 1 MiB for the other fields, including the error of a later attempt.
const MAX_MESSAGE_BYTES: usize = 15 << 20;
const MAX_ERROR_BYTES: usize = 256 << 10;

/// The stored `state` field. It is finer-grained than [`PendingState`], so that each case is a separate index range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    Waiting,
    /// Waiting behind an earlier message with the same ordering key. The search for due messages skips these rows.
    Behind,
    Running,
    Dead,
    /// A dead letter that stays in its queue and blocks later messages with the same ordering key.
    Blocking,
    Discarded,
    Leased,
}

impl Stage {
    /// The stages of a queue's backlog: messages that are queued but not leased.
    pub(crate) const BACKLOG: [Self; 3] = [Self::Waiting, Self::Behind, Self::Blocking];
    /// The stages in which a message blocks later messages with the same ordering key.
    pub(crate) const QUEUED: [Self; 4] = [Self::Waiting, Self::Behind, Self::Blocking, Self::Running];
    pub(crate) const ALL: [Self; 7] = [
        Self::Waiting,
        Self::Behind,
        Self::Running,
        Self::Dead,
        Self::Blocking,
        Self::Discarded,
        Self::Leased,
    ];

    /// Returns the stage in which to store `message`.
    fn of(message: &PendingMessage) -> Self {
        match message.state {
            PendingState::Waiting => Self::Waiting,
            PendingState::Running => Self::Running,
            PendingState::Dead if message.blocks_key && message.ordering_key.is_some() => Self::Blocking,
            PendingState::Dead => Self::Dead,
            PendingState::Discarded => Self::Discarded,
            PendingState::Leased => Self::Leased,
        }
    }

    pub(crate) const fn state(self) -> PendingState {
        match self {
            Self::Waiting | Self::Behind => PendingState::Waiting,
            Self::Running => PendingState::Running,
            Self::Dead | Self::Blocking => PendingState::Dead,
            Self::Discarded => PendingState::Discarded,
            Self::Leased => PendingState::Leased,
        }
    }

    /// Returns a filter on the `state` field that matches the stages of `state`, or all stages for `None`. Listing the
    /// stages explicitly lets the server merge their index ranges in sorted order.
    pub(crate) fn matching(state: Option<PendingState>) -> Bson {
        let is_selected = |stage: &Self| state.is_none_or(|state| state == stage.state());
        Self::any_of(&Self::ALL.into_iter().filter(is_selected).collect::<Vec<_>>())
    }

    pub(crate) fn any_of(stages: &[Self]) -> Bson {
        bson!({ "$in": stages })
    }

    pub(crate) const fn is_in_backlog(self) -> bool {
        matches!(self, Self::Waiting | Self::Behind | Self::Blocking)
    }

    pub(crate) const fn has_lease(self) -> bool {
        matches!(self, Self::Running | Self::Leased)
    }
}

impl From<Stage> for Bson {
    fn from(stage: Stage) -> Self {
        match stage {
            Stage::Behind => "behind".into(),
            Stage::Blocking => "blocking".into(),
            _ => stage.state().as_str().into(),
        }
    }
}

/// Returns the queue name for an ordering key. The `\n` separator is unambiguous, because group names cannot contain
/// it.
pub(crate) fn queue_of(group: &ConsumerGroup, ordering_key: &str) -> String {
    format!("{group}\n{}", stored_ordering_key(ordering_key))
}

pub(crate) fn stored_error(error: &str) -> String {
    if error.len() > MAX_ERROR_BYTES {
        return cut_error(error).into_owned();
    }
    error.to_owned()
}

/// Returns the value of the `lane` field that matches a lane. The default lane has no field, as in schema 3.
pub(crate) fn stored_lane(lane: &str) -> Option<&str> {
    Some(lane).filter(|lane| !lane.is_empty())
}

/// A complete pending message document.
///
/// One stored field is not mapped here: `holds`. A dequeue sets it to the queue's name on the first message that it
/// leases from a queue. The field has a unique index, so only one consumer at a time can lease from that queue.
#[derive(Serialize, Deserialize)]
pub(crate) struct Row {
    #[serde(rename = "_id")]
    pub(crate) key: StoredKey,
    pub(crate) state: Stage,
    /// The sort position. This is the time at which the row was inserted, in microseconds since the Unix epoch. It is
    /// raised if necessary, so that the row sorts after all of the group's rows that were visible at that time.
    pub(crate) position: i64,
    pub(crate) available_at: Option<DateTime>,
    pub(crate) token: i64,
    pub(crate) attempts: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ordering_key: Option<String>,
    message_id: String,
    subject: String,
    origin: String,
    /// In microseconds since the Unix epoch.
    published_at: Option<i64>,
    error: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    lane: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    notes: String,
    /// `headers` and `payload` are `None` if the query's projection omitted them.
    pub(crate) headers: Option<String>,
    pub(crate) payload: Option<Binary>,
}

impl Row {
    /// Converts a message to a row. The caller must still set `position` and `available_at`.
    pub(crate) fn new(pending: &PendingMessage) -> Result<Self> {
        let group = &pending.group;
        let message = &pending.message;
        let headers = message.headers.to_json();
        let key = pending.ordering_key.as_deref();
        let texts = [&headers, &message.original_id, &message.subject, &message.origin];
        let bytes = message.payload.len() + key.map_or(0, str::len) + texts.map(String::len).iter().sum::<usize>();
        if bytes > MAX_MESSAGE_BYTES {
            let text = format!(
                "cannot store {}: it has {bytes} bytes, and a MongoDB document has room for {MAX_MESSAGE_BYTES}; keep \
                 large payloads elsewhere, and send a reference",
                pending.key()
            );
            return Err(Error::new(ErrorKind::InvalidInput, text));
        }
        Ok(Self {
            key: StoredKey::new(group, message.id),
            state: Stage::of(pending),
            position: 0,
            available_at: None,
            token: message.token,
            attempts: message.attempt.into(),
            queue: key.map(|key| queue_of(group, key)),
            ordering_key: pending.ordering_key.clone(),
            message_id: message.original_id.clone(),
            subject: message.subject.clone(),
            origin: message.origin.clone(),
            published_at: message.published_at.map(to_micros),
            error: stored_error(&pending.error),
            lane: pending.lane.clone(),
            notes: pending.notes.clone(),
            headers: Some(headers),
            payload: Some(binary(message.payload.as_slice())),
        })
    }

    pub(crate) const fn id(&self) -> MessageId {
        self.key.id.0
    }

    /// Turns a leased message into a dead letter that may have effects, and revokes its lease.
    pub(crate) fn make_dead_letter(&mut self, error: &str) {
        self.state = Stage::Dead;
        self.available_at = None;
        self.token += 1;
        error.clone_into(&mut self.error);
        self.notes.push_str(PendingMessage::EFFECTS_NOTE);
    }

    pub(crate) fn into_message(self, group: &ConsumerGroup) -> Result<PendingMessage> {
        let mut message = Message::new(self.id(), self.payload.map(|payload| payload.bytes).unwrap_or_default());
        message.headers = self.headers.as_deref().map_or(Ok(Headers::new()), Headers::from_json)?;
        message.original_id = self.message_id;
        message.subject = self.subject;
        message.origin = self.origin;
        message.published_at = self.published_at.map(from_micros);
        message.attempt = u32::try_from(self.attempts).unwrap_or(u32::MAX);
        message.token = self.token;

        let mut pending = PendingMessage::new(group.clone(), message, self.state.state());
        pending.ordering_key = self.ordering_key;
        pending.error = self.error;
        pending.lane = self.lane;
        pending.notes = self.notes;
        pending.created_at = from_micros(self.position);
        pending.available_at = self.available_at.map(SystemTime::from);
        pending.blocks_key = self.state == Stage::Blocking;
        Ok(pending)
    }
}

/// The fields of a [`Row`] that we need to decide whether a message can be leased or changed.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct RowMetadata {
    #[serde(rename = "_id")]
    key: StoredKey,
    pub(crate) state: Stage,
    pub(crate) position: i64,
    pub(crate) available_at: Option<DateTime>,
    pub(crate) token: i64,
    pub(crate) attempts: i64,
    pub(crate) queue: Option<String>,
    #[serde(default)]
    pub(crate) lane: String,
    /// The payload size in bytes.
    pub(crate) bytes: usize,
}

impl RowMetadata {
    /// Returns a pipeline that reads the metadata of the rows that match `filter`.
    pub(crate) fn matching(filter: Document) -> Vec<Document> {
        vec![doc! { "$match": filter }, doc! { "$project": Self::fields() }]
    }

    pub(crate) fn fields() -> Document {
        doc! {
            "state": 1, "position": 1, "available_at": 1, "token": 1, "attempts": 1, "queue": 1, "lane": 1,
            "bytes": { "$binarySize": "$payload" },
        }
    }

    pub(crate) const fn id(&self) -> MessageId {
        self.key.id.0
    }

    pub(crate) fn ids<'r>(rows: impl IntoIterator<Item = &'r Self>) -> Vec<MessageId> {
        rows.into_iter().map(Self::id).collect()
    }

    /// Returns the key that orders messages in a queue. The id breaks ties, because concurrent transactions can assign
    /// the same position.
    pub(crate) const fn sort_key(&self) -> (i64, MessageId) {
        (self.position, self.id())
    }

    pub(crate) fn is_due(&self, now: DateTime) -> bool {
        self.available_at.is_some_and(|at| at <= now)
    }

    /// Returns whether the message has an unexpired lease.
    pub(crate) fn is_held(&self, now: DateTime) -> bool {
        self.state.has_lease() && !self.is_due(now)
    }

    pub(crate) const fn matches_lease(&self, lease: &Lease) -> bool {
        self.state.has_lease() && self.token == lease.token
    }
}

/// Returns a filter for the messages that sort after the given position and id.
pub(crate) fn after((position, id): (i64, MessageId)) -> Document {
    let later = [
        doc! { "position": { "$gt": position } },
        doc! { "_id.id": { "$gt": Id(id) } },
    ];
    doc! { "position": { "$gte": position }, "$or": later.as_slice() }
}
