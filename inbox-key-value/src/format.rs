//! The storage format: how keys and values are encoded. The format's [`VERSION`] is stored under the key `[0]`.
//!
//! Every other key consists of the byte 1, the group name, the byte 0, and one of the suffixes below. Times are encoded
//! as eight big-endian bytes of microseconds since the Unix epoch.
//!
//! | Key suffix | Value |
//! | --- | --- |
//! | `r`, id, 0 | the record: its timestamp, and its fingerprint (a payload hash) if it has one |
//! | `r`, id, 1 | the byte 0, then the stored answer (the handler's result) |
//! | `m`, id, 0 | the pending message without its headers and payload, as JSON |
//! | `m`, id, 1 | a lease renewal: the fencing token and the new expiry |
//! | `m`, id, 2 | the headers as JSON, a newline, and the payload |
//! | `h`, queue | the holders: ids of the messages leased by the last dequeue from this queue |
//! | `q`, queue, the pending message's creation time, id | the byte 0, then the message's lane |
//! | `c`, name | the byte 0, then a checkpoint's text |
//! | an [`Index`] tag, a time, an eight-byte tiebreaker, id | depends on the [`Index`] |
//! | `o`, [lane](Keys::due), a time, an eight-byte tiebreaker, id | as in [`Index::Due`], for a named lane |
//!
//! A *queue* holds the messages that share an ordering key, and is identified by that key's SHA-256 hash. A *hint* is
//! an entry in a lane's due index that tells the next dequeue to check a queue. It has a nonce in place of the id.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, Error, ErrorKind, Fingerprint, Headers, Message, MessageId, PendingMessage, PendingState, Processed,
    Result, from_ticks, to_ticks,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::Entry;

pub(crate) const VERSION_KEY: &[u8] = &[0];
pub(crate) const VERSION: &[u8] = &[4];
/// The format without lanes and notes. Its entries are valid in the current format.
pub(crate) const PREVIOUS_VERSION: &[u8] = &[1];

/// The maximum key length that [`KeyValue`](crate::KeyValue) promises to databases.
const MAX_KEY_BYTES: usize = 400;

/// The tag of the named lanes' due indexes. It directly follows [`Index::Renewed`], so that a dequeue's scan of that
/// index also finds out whether named lanes exist.
const NAMED_LANES: u8 = Index::Renewed as u8 + 1;

/// The bytes that end the key of an index entry: a time, a tiebreaker and an id.
const ENTRY_BYTES: usize = 32;

/// The prefix shared by the keys of all consumer groups.
pub(crate) const GROUPS: &[u8] = &[1];

/// The value for entries whose key carries all the information. Some databases cannot store an empty value.
pub(crate) const PLACEHOLDER: &[u8] = &[0];

pub(crate) const MICROSECOND: Duration = Duration::from_micros(1);

pub(crate) type Queue = [u8; 32];

pub(crate) fn queue_of(ordering_key: &str) -> Queue {
    Sha256::digest(ordering_key).into()
}

/// The secondary indexes, each sorted by a timestamp. The discriminant is the index's tag in stored keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Index {
    /// Records, by timestamp.
    Age = b'a',
    /// All pending messages, by creation time. The value is the name of the message's state.
    List = b'l',
    /// The default lane's waiting messages without an ordering key, by due time.
    ///
    /// Waiting messages with an ordering key are not listed one by one. For those, this index holds *hints*. A hint's
    /// value names an ordering key's queue, and its time says when a dequeue should check that queue.
    Due = b'd',
    /// Running messages, by original lease expiry (ignoring renewals). The value is the message's queue, if it has an
    /// ordering key.
    Running = b'u',
    /// Pending messages that a purge may delete, by the time from which the purge measures their age:
    ///
    /// - `Discarded` messages, by the time an operator discarded them.
    /// - `Leased` messages (leases on messages that the broker still has), by lease expiry.
    Ended = b'e',
    /// Lease renewals, by their new expiry.
    Renewed = b'n',
}

/// The entries that make up a pending message. Their keys are adjacent, so a single scan reads a consistent snapshot of
/// all three.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Part {
    Row = 0,
    Renewal = 1,
    Content = 2,
}

/// Builds the storage keys of one consumer group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Keys<'g>(pub(crate) &'g ConsumerGroup);

impl Keys<'_> {
    fn key(self, kind: u8, parts: &[&[u8]]) -> Vec<u8> {
        [GROUPS, self.0.as_str().as_bytes(), &[0, kind], &parts.concat()].concat()
    }

    /// Returns a key that sorts after all keys of this group and before those of the next group.
    pub(crate) fn end(self) -> Vec<u8> {
        self.key(u8::MAX, &[])
    }

    pub(crate) fn record(self, id: MessageId) -> Vec<u8> {
        self.key(b'r', &[id.as_bytes(), &[0]])
    }

    pub(crate) fn answer(self, id: MessageId) -> Vec<u8> {
        self.key(b'r', &[id.as_bytes(), &[1]])
    }

    pub(crate) fn part(self, id: MessageId, part: Part) -> Vec<u8> {
        self.key(b'm', &[id.as_bytes(), &[part as u8]])
    }

    pub(crate) fn holders(self, queue: &Queue) -> Vec<u8> {
        self.key(b'h', &[queue])
    }

    /// Returns the key range of all queues. This cannot use `with_prefix`, because a queue's hash may begin with the
    /// byte 255.
    pub(crate) fn queues(self) -> Range<Vec<u8>> {
        self.key(b'q', &[])..self.key(b'q' + 1, &[])
    }

    pub(crate) fn queue(self, queue: &Queue) -> Range<Vec<u8>> {
        with_prefix(self.key(b'q', &[queue]))
    }

    pub(crate) fn in_queue(self, queue: &Queue, parked: SystemTime, id: MessageId) -> Vec<u8> {
        self.key(b'q', &[queue, &time_bytes(parked), id.as_bytes()])
    }

    pub(crate) fn checkpoint(self, name: &str) -> Vec<u8> {
        self.key(b'c', &[name.as_bytes()])
    }

    pub(crate) fn index(self, index: Index) -> Range<Vec<u8>> {
        with_prefix(self.key(index as u8, &[]))
    }

    pub(crate) fn before(self, index: Index, end: SystemTime) -> Range<Vec<u8>> {
        self.index(index).start..self.key(index as u8, &[&time_bytes(end)])
    }

    pub(crate) fn since(self, index: Index, start: SystemTime) -> Range<Vec<u8>> {
        self.before(index, start).end..self.index(index).end
    }

    /// Returns the key range of a lane's due index.
    ///
    /// A named lane's bytes are [inverted](invert) and followed by 255, so that an ascending scan returns the names in
    /// descending order. Some databases, such as etcd, read the whole range for a descending scan.
    pub(crate) fn due(self, lane: &str) -> Range<Vec<u8>> {
        if lane.is_empty() {
            return self.index(Index::Due);
        }
        with_prefix(self.key(NAMED_LANES, &[&invert(lane.as_bytes()), &[u8::MAX]]))
    }

    pub(crate) fn due_before(self, lane: &str, end: SystemTime) -> Range<Vec<u8>> {
        let start = self.due(lane).start;
        let end = [&start[..], &time_bytes(end)].concat();
        start..end
    }

    /// Like [`ranked`](Self::ranked), for a lane's due index.
    pub(crate) fn due_entry(self, lane: &str, time: SystemTime, rank: [u8; 8], id: &[u8]) -> Vec<u8> {
        [&self.due(lane).start[..], &time_bytes(time), &rank, id].concat()
    }

    /// Returns the key range of the due indexes of all named lanes.
    pub(crate) fn named_lanes(self) -> Range<Vec<u8>> {
        self.key(NAMED_LANES, &[])..self.key(NAMED_LANES + 1, &[])
    }

    /// Decodes the lane from a key in [`named_lanes`](Self::named_lanes).
    pub(crate) fn lane_in(self, key: &[u8]) -> Result<String> {
        let name = key.get(self.named_lanes().start.len()..key.len().saturating_sub(ENTRY_BYTES + 1));
        text(&invert(name.ok_or_else(corrupt)?)).map(Into::into)
    }

    /// Rejects a lane whose keys would be too long. The lanes of consumers fit with every group.
    pub(crate) fn check_lane(self, lane: &str) -> Result<()> {
        if lane.is_empty() || self.due(lane).start.len() + ENTRY_BYTES <= MAX_KEY_BYTES {
            return Ok(());
        }
        let why = format!("with its group, it does not fit into a key of {MAX_KEY_BYTES} bytes; use a shorter name");
        Err(Error::invalid("lane", lane, why))
    }

    pub(crate) fn entry(self, index: Index, time: SystemTime, id: MessageId) -> Vec<u8> {
        self.ranked(index, time, [0; 8], id.as_bytes())
    }

    /// Returns the key of an index entry. `rank` is the tiebreaker between entries with the same time.
    pub(crate) fn ranked(self, index: Index, time: SystemTime, rank: [u8; 8], id: &[u8]) -> Vec<u8> {
        self.key(index as u8, &[&time_bytes(time), &rank, id])
    }
}

/// Reverses the sort order of UTF-8 bytes, without producing the byte 255. Applying it twice restores the bytes.
fn invert(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().map(|byte| 254_u8.wrapping_sub(*byte)).collect()
}

/// Returns the range of keys that start with `prefix`.
///
/// The range ends at `prefix` plus the byte 255, so it would miss a key that continues with that byte. In our keys, the
/// prefix is followed by a timestamp or by UTF-8 text, and neither begins with 255.
pub(crate) fn with_prefix(prefix: Vec<u8>) -> Range<Vec<u8>> {
    let end = [&prefix[..], &[u8::MAX]].concat();
    prefix..end
}

/// Returns the smallest key that is greater than `key`.
pub(crate) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

pub(crate) fn group_in(key: &[u8]) -> Result<ConsumerGroup> {
    let name = key.get(1..).and_then(|rest| rest.split(|byte| *byte == 0).next());
    ConsumerGroup::new(text(name.ok_or_else(corrupt)?)?).map_err(|_| corrupt())
}

/// Decodes the message id in the last 16 bytes of a key or an id list.
pub(crate) fn id_in(bytes: &[u8]) -> Result<MessageId> {
    MessageId::from_uuid(Uuid::from_bytes(*bytes.last_chunk().ok_or_else(corrupt)?)).map_err(|_| corrupt())
}

/// Decodes the message ids from the keys of [`Index`] or queue entries.
pub(crate) fn ids_in<C: FromIterator<MessageId>>(entries: &[Entry]) -> Result<C> {
    entries.iter().map(|(key, _)| id_in(key)).collect()
}

/// Decodes the queue hash from a key built by [`Keys::in_queue`].
pub(crate) fn queue_in(key: &[u8]) -> Result<Queue> {
    let rest = key.last_chunk::<56>();
    rest.and_then(|rest| rest.first_chunk().copied()).ok_or_else(corrupt)
}

/// Decodes the timestamp from the key of an [`Index`] entry.
pub(crate) fn time_in_entry(key: &[u8]) -> Result<SystemTime> {
    read_time(key.last_chunk::<ENTRY_BYTES>().ok_or_else(corrupt)?)
}

/// Decodes the pending message's creation time from a key built by [`Keys::in_queue`].
pub(crate) fn time_in_queue(key: &[u8]) -> Result<SystemTime> {
    read_time(key.last_chunk::<24>().ok_or_else(corrupt)?)
}

pub(crate) fn micros(time: SystemTime) -> i64 {
    to_ticks(time, MICROSECOND)
}

pub(crate) fn time_of(micros: i64) -> Result<SystemTime> {
    from_ticks(micros, MICROSECOND).ok_or_else(corrupt)
}

pub(crate) fn time_bytes(time: SystemTime) -> [u8; 8] {
    micros(time).max(0).to_be_bytes()
}

fn read_number(bytes: &[u8]) -> Result<i64> {
    Ok(i64::from_be_bytes(*bytes.first_chunk().ok_or_else(corrupt)?))
}

fn read_time(bytes: &[u8]) -> Result<SystemTime> {
    time_of(read_number(bytes)?)
}

pub(crate) fn text(bytes: &[u8]) -> Result<&str> {
    std::str::from_utf8(bytes).map_err(|_| corrupt())
}

/// Prepends a placeholder byte, so that the stored value is never empty even if `bytes` is.
pub(crate) fn wrapped(bytes: &[u8]) -> Vec<u8> {
    [PLACEHOLDER, bytes].concat()
}

pub(crate) fn unwrapped(value: &[u8]) -> Result<&[u8]> {
    value.strip_prefix(PLACEHOLDER).ok_or_else(corrupt)
}

/// The stored value of a deduplication record. Unlike in [`Processed`], the timestamp is always known.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoredRecord {
    pub(crate) at: SystemTime,
    pub(crate) fingerprint: Option<Fingerprint>,
}

impl StoredRecord {
    pub(crate) fn read(value: &[u8]) -> Result<Self> {
        Ok(Self {
            at: read_time(value)?,
            fingerprint: value.last_chunk().copied().map(Fingerprint::from_bytes),
        })
    }

    pub(crate) fn value(self) -> Vec<u8> {
        let fingerprint = self.fingerprint.iter().flat_map(Fingerprint::as_bytes).copied();
        time_bytes(self.at).into_iter().chain(fingerprint).collect()
    }

    pub(crate) const fn processed(self) -> Processed {
        Processed::new(Some(self.at), self.fingerprint)
    }
}

/// A lease renewal, which extends the lease with this fencing token to `until`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Renewal {
    pub(crate) token: i64,
    pub(crate) until: SystemTime,
}

impl Renewal {
    pub(crate) fn read(value: &[u8]) -> Result<Self> {
        Ok(Self {
            token: read_number(value)?,
            until: read_time(value.get(8..).unwrap_or_default())?,
        })
    }

    pub(crate) fn value(self) -> Vec<u8> {
        [self.token.to_be_bytes(), time_bytes(self.until)].concat()
    }
}

/// A pending message's metadata. Headers and payload are stored under a separate key, so that leasing the message does
/// not rewrite them.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) pending: PendingMessage,
    pub(crate) payload_bytes: usize,
}

#[derive(Serialize, Deserialize)]
struct Json {
    /// The previous format called this field `state`.
    #[serde(rename = "status", alias = "state")]
    state: String,
    attempts: u32,
    token: i64,
    created_at: i64,
    available_at: Option<i64>,
    published_at: Option<i64>,
    original_id: String,
    subject: String,
    origin: String,
    ordering_key: Option<String>,
    blocks_key: bool,
    error: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    lane: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    notes: String,
    payload_bytes: usize,
}

impl Row {
    pub(crate) fn read(keys: Keys<'_>, id: MessageId, value: &[u8]) -> Result<Self> {
        let json: Json = serde_json::from_slice(value).map_err(|error| corrupt().with_source(error))?;
        let mut message = Message::new(id, []);
        (message.original_id, message.subject, message.origin) = (json.original_id, json.subject, json.origin);
        (message.attempt, message.token) = (json.attempts, json.token);
        message.published_at = json.published_at.map(time_of).transpose()?;
        let mut pending = PendingMessage::new(keys.0.clone(), message, state_in(json.state.as_bytes())?);
        (pending.ordering_key, pending.blocks_key, pending.error) = (json.ordering_key, json.blocks_key, json.error);
        (pending.lane, pending.notes) = (json.lane, json.notes);
        pending.created_at = time_of(json.created_at)?;
        pending.available_at = json.available_at.map(time_of).transpose()?;
        Ok(Self {
            pending,
            payload_bytes: json.payload_bytes,
        })
    }

    pub(crate) fn value(&self) -> Vec<u8> {
        let (pending, message) = (&self.pending, &self.pending.message);
        let json = Json {
            state: pending.state.as_str().into(),
            attempts: message.attempt,
            token: message.token,
            created_at: micros(pending.created_at),
            available_at: pending.available_at.map(micros),
            published_at: message.published_at.map(micros),
            original_id: message.original_id.clone(),
            subject: message.subject.clone(),
            origin: message.origin.clone(),
            ordering_key: pending.ordering_key.clone(),
            blocks_key: pending.blocks_key,
            error: pending.error.clone(),
            lane: pending.lane.clone(),
            notes: pending.notes.clone(),
            payload_bytes: self.payload_bytes,
        };
        serde_json::to_vec(&json).unwrap_or_else(|_| unreachable!("it has only texts and numbers"))
    }
}

pub(crate) fn state_in(value: &[u8]) -> Result<PendingState> {
    PendingState::from_name(text(value)?).ok_or_else(corrupt)
}

pub(crate) fn content(message: &Message) -> Vec<u8> {
    [message.headers.to_json().as_bytes(), b"\n", &message.payload].concat()
}

pub(crate) fn read_content(value: &[u8], message: &mut Message) -> Result<()> {
    let mut parts = value.splitn(2, |byte| *byte == b'\n');
    message.headers = Headers::from_json(text(parts.next().unwrap_or_default())?)?;
    message.payload = parts.next().ok_or_else(corrupt)?.to_vec();
    Ok(())
}

pub(crate) fn corrupt() -> Error {
    let text = "cannot read an entry of the inbox; check that the database returns bytes unchanged, and that no other program \
                writes keys that begin with the byte 0 or 1";
    Error::new(ErrorKind::Store, text)
}
