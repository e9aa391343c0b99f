//! The document format of records, and the `_id` format that they share with pending messages.

use inbox_core::{ConsumerGroup, Fingerprint, Key, MessageId, Processed, Result};
use mongodb::bson::spec::BinarySubtype;
use mongodb::bson::{self, Binary, Bson, DateTime, Document, bson, doc};
use serde::{Deserialize, Serialize};

/// The maximum number of ids per command. Keeps commands far below the BSON document size limit.
pub(crate) const IDS_PER_COMMAND: usize = 2_000;

/// A [`MessageId`] that is stored as a BSON UUID. Both types sort in the same order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "bson::Uuid", into = "bson::Uuid")]
pub(crate) struct Id(pub(crate) MessageId);

impl TryFrom<bson::Uuid> for Id {
    type Error = inbox_core::Error;

    fn try_from(uuid: bson::Uuid) -> Result<Self, Self::Error> {
        MessageId::from_uuid(uuid::Uuid::from_bytes(uuid.bytes())).map(Self)
    }
}

impl From<Id> for bson::Uuid {
    fn from(id: Id) -> Self {
        Self::from_bytes(*id.0.as_bytes())
    }
}

impl From<Id> for Bson {
    fn from(id: Id) -> Self {
        bson::Uuid::from(id).into()
    }
}

/// The `_id` of a record or a pending message. Do not reorder the fields: MongoDB compares embedded documents field by
/// field, in order.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredKey {
    pub(crate) id: Id,
    pub(crate) group: String,
}

impl StoredKey {
    pub(crate) fn new(group: &ConsumerGroup, id: MessageId) -> Self {
        Self {
            id: Id(id),
            group: group.as_str().to_owned(),
        }
    }
}

fn key_of(group: &ConsumerGroup, id: MessageId) -> Bson {
    bson!({ "id": Id(id), "group": group.as_str() })
}

/// Returns a filter that matches one message by `_id`.
pub(crate) fn id_filter(key: &Key) -> Document {
    doc! { "_id": key_of(key.group(), key.id()) }
}

/// Returns a filter that matches several messages by `_id`.
pub(crate) fn ids_filter(group: &ConsumerGroup, ids: &[MessageId]) -> Document {
    let keys: Vec<Bson> = ids.iter().map(|id| key_of(group, *id)).collect();
    doc! { "_id": { "$in": keys } }
}

/// Like [`ids_filter`], but adds the shard key of the records collection. Without it, `mongos` queries every shard.
pub(crate) fn records_filter(group: &ConsumerGroup, ids: &[MessageId]) -> Document {
    let mut filter = ids_filter(group, ids);
    let ids: Vec<Bson> = ids.iter().map(|id| Id(*id).into()).collect();
    filter.insert("_id.id", doc! { "$in": ids });
    filter
}

pub(crate) fn binary(bytes: impl Into<Vec<u8>>) -> Binary {
    Binary {
        subtype: BinarySubtype::Generic,
        bytes: bytes.into(),
    }
}

/// A random transaction id, stored in a record's `by` field to identify the transaction that wrote the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Stamp(pub(crate) i64);

/// Generates a new random stamp.
impl Default for Stamp {
    fn default() -> Self {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        Self((high ^ low).cast_signed())
    }
}

/// A record document, without the `answer` field that holds the handler's result.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredRecord {
    #[serde(rename = "_id")]
    pub(crate) key: StoredKey,
    pub(crate) at: Option<DateTime>,
    pub(crate) by: Option<Stamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fingerprint: Option<Binary>,
    /// Reveals that a handler committed the store's transaction itself, possibly with only part of its work. The store
    /// sets this flag before it gives the handler the session, and clears it just before its own commit. See
    /// `transaction::markers`.
    #[serde(default, skip_serializing)]
    pub(crate) unfinished: bool,
}

impl StoredRecord {
    pub(crate) fn fields() -> Document {
        doc! { "at": 1, "by": 1, "fingerprint": 1, "unfinished": 1 }
    }

    pub(crate) const fn id(&self) -> MessageId {
        self.key.id.0
    }

    pub(crate) fn processed(&self) -> Processed {
        let fingerprint = self.fingerprint.as_ref();
        let fingerprint = fingerprint.and_then(|stored| stored.bytes.as_slice().try_into().ok());
        let mut processed = Processed::new(
            self.at.map(DateTime::to_system_time),
            fingerprint.map(Fingerprint::from_bytes),
        );
        processed.is_unfinished = self.unfinished;
        processed
    }
}
