//! The keys and values. All of this is the stored format, whose [`VERSION`] is the value of the key `[0]`.
//!
//! Each other key is the byte 1, the group, the byte 0, and one of these. Times are microseconds since 1970, in eight bytes.
//!
//! | key | value |
//! | --- | --- |
//! | `r`, id, 0 | the record: its time, and its fingerprint if it has one |
//! | `r`, id, 1 | the byte 0, and the answer |
//! | `m`, id, 0 | the pending message without its content, as JSON |
//! | `m`, id, 1 | a renewal: the token, and the end of its lease |
//! | `m`, id, 2 | the headers as JSON, a line break, and the payload |
//! | `h`, queue | the ids that the last take of this queue has leased |
//! | `q`, queue, time of parking, id | the byte 0 |
//! | `c`, name | the byte 0, and a checkpoint's text |
//! | an [`Index`], a time, eight bytes, id | see there |
//!
//! A *queue* is the SHA-256 hash of an ordering key.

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
pub(crate) const VERSION: &[u8] = &[1];

/// The keys of all groups.
pub(crate) const GROUPS: &[u8] = &[1];

/// The value of an entry that needs none. Some databases cannot store an empty one.
pub(crate) const PLACEHOLDER: &[u8] = &[0];

pub(crate) const MICROSECOND: Duration = Duration::from_micros(1);

pub(crate) type Queue = [u8; 32];

pub(crate) fn queue_of(ordering_key: &str) -> Queue {
    Sha256::digest(ordering_key).into()
}

/// Entries in the order of a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Index {
    /// Records.
    Age = b'a',
    /// Pending messages by the time of parking. The value is the name of the state.
    List = b'l',
    /// Waiting messages without an ordering key by their due time, and hints. The value of a hint is its queue.
    Due = b'd',
    /// Running messages by the first end of their lease. The value is their queue, if they have one.
    Running = b'u',
    /// Discarded and leased messages by the time from which a purge counts.
    Ended = b'e',
    /// Renewals by their end.
    Renewed = b'n',
}

/// The parts of a pending message. They are neighbours, so that one scan reads them at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Part {
    Row = 0,
    Renewal = 1,
    Content = 2,
}

/// The keys of one group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Keys<'g>(pub(crate) &'g ConsumerGroup);

impl Keys<'_> {
    fn key(self, kind: u8, parts: &[&[u8]]) -> Vec<u8> {
        [GROUPS, self.0.as_str().as_bytes(), &[0, kind], &parts.concat()].concat()
    }

    /// Returns the first key of the next group.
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

    /// Returns the keys of all queues. A hash can begin with any byte.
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

    pub(crate) fn entry(self, index: Index, time: SystemTime, id: MessageId) -> Vec<u8> {
        self.ranked(index, time, [0; 8], id.as_bytes())
    }

    /// `rank` orders entries with the same time.
    pub(crate) fn ranked(self, index: Index, time: SystemTime, rank: [u8; 8], id: &[u8]) -> Vec<u8> {
        self.key(index as u8, &[&time_bytes(time), &rank, id])
    }
}

/// No prefix is followed by the byte 255, because neither a time nor a name begins with it.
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

/// Returns the id at the end of a key or a list.
pub(crate) fn id_in(bytes: &[u8]) -> Result<MessageId> {
    MessageId::from_uuid(Uuid::from_bytes(*bytes.last_chunk().ok_or_else(corrupt)?)).map_err(|_| corrupt())
}

/// Returns the ids in entries of an [`Index`] or a queue.
pub(crate) fn ids_in<C: FromIterator<MessageId>>(entries: &[Entry]) -> Result<C> {
    entries.iter().map(|(key, _)| id_in(key)).collect()
}

/// Returns the queue in a key of [`Keys::in_queue`].
pub(crate) fn queue_in(key: &[u8]) -> Result<Queue> {
    let rest = key.last_chunk::<56>();
    rest.and_then(|rest| rest.first_chunk().copied()).ok_or_else(corrupt)
}

/// Returns the time in the key of an [`Index`].
pub(crate) fn time_in_entry(key: &[u8]) -> Result<SystemTime> {
    read_time(key.last_chunk::<32>().ok_or_else(corrupt)?)
}

/// Returns the time in a key of [`Keys::in_queue`].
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

/// Returns a value for bytes that may be empty.
pub(crate) fn wrapped(bytes: &[u8]) -> Vec<u8> {
    [PLACEHOLDER, bytes].concat()
}

pub(crate) fn unwrapped(value: &[u8]) -> Result<&[u8]> {
    value.strip_prefix(PLACEHOLDER).ok_or_else(corrupt)
}

/// A record, whose time is always known.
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

/// A later end for the lease with this token.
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

/// A pending message. Its headers and payload are stored apart, so that a lease does not write them again.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) pending: PendingMessage,
    pub(crate) payload_bytes: usize,
}

#[derive(Serialize, Deserialize)]
struct Json {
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
