//! [`Message`], a broker-independent message, and the types that identify messages.

pub(crate) mod age;
mod delivery;
pub(crate) mod follow_up;
pub(crate) mod headers;
mod id;
mod key;
pub(crate) mod ordered;
pub(crate) mod step;
mod subject_tag;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt;
use std::time::SystemTime;

use self::age::AgeHint;
pub use self::delivery::{Delivery, Fingerprint};
pub use self::headers::Headers;
pub use self::id::MessageId;
pub use self::key::{ConsumerGroup, Key, check_name};
pub use self::step::RunningStep;

/// A message from any broker.
///
/// Broker implementations create a message with [`new`](Self::new), and then set the other fields. If the message is
/// saved in the store to wait, for a retry for example, all fields are preserved.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The id that the inbox records.
    pub id: MessageId,
    /// The id as the producer sent it, such as `order-17`. If the producer sent no id, this is [`id`](Self::id) as a
    /// string.
    pub original_id: String,
    /// The subject, topic or routing key.
    pub subject: String,
    /// The headers.
    pub headers: Headers,
    /// The payload.
    pub payload: Vec<u8>,
    /// The message's position at the broker, for logs and operators: stream and sequence, or topic, partition and
    /// offset.
    ///
    /// Start it with the name of the stream, topic or queue, and a slash. A consumer compares the subjects of two
    /// messages with one id only if that name, or their broker's `topic_set`, is equal.
    pub origin: String,
    /// When the message was published, by the broker's clock.
    pub published_at: Option<SystemTime>,
    /// The number of attempts so far, including the current one.
    ///
    /// An attempt counts when it fails. An attempt that a crash interrupts counts only if its start was recorded, which
    /// a consumer does after a first crash. In a [`PendingMessage`](crate::PendingMessage), this is the number of
    /// attempts that have counted.
    pub attempt: u32,
    /// The fencing token if the message is processed under a lease, otherwise 0. See [`Lease::token`].
    pub token: i64,
    age_hint: AgeHint,
    step: RunningStep,
    pub(crate) lane_hint: LaneHint,
}

/// The name of a lane with the priority and the tenant of a message that a consumer is running, or `None` for the
/// default lane. Never stored.
#[derive(Debug, Clone, Eq)]
pub(crate) struct LaneHint(pub(crate) Option<Box<str>>);

/// All hints are equal, so that a message still equals the one that was published or saved.
impl PartialEq for LaneHint {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Message {
    /// The reserved header that holds the message's Kafka key or ordering key; see [`key`](Self::key). We use a header
    /// because every store preserves headers when it saves a message for a retry.
    pub const KEY_HEADER: &'static str = "Inbox-Key";

    /// The reserved header that marks a [tombstone](Self::is_tombstone). Its value does not matter.
    pub const TOMBSTONE_HEADER: &'static str = "Inbox-Tombstone";

    /// The reserved header on a message that we [read from the broker again](Self::is_reread), because the database
    /// lost the transaction that first processed it. The header's value is internal.
    pub const REREAD_HEADER: &'static str = "Inbox-Reread";

    /// Creates a message with the given id and payload. `original_id` is set to `id` as a string, and all other fields
    /// are empty.
    pub fn new(id: MessageId, payload: impl Into<Vec<u8>>) -> Self {
        Self {
            id,
            original_id: id.to_string(),
            subject: String::new(),
            headers: Headers::new(),
            payload: payload.into(),
            origin: String::new(),
            published_at: None,
            attempt: 0,
            token: 0,
            age_hint: AgeHint::None,
            lane_hint: LaneHint(None),
            step: RunningStep::default(),
        }
    }

    /// Returns the key of a Kafka message, or the ordering key with which an outbox sent the message.
    pub fn key(&self) -> Option<&[u8]> {
        self.headers.get_bytes(Self::KEY_HEADER)
    }

    /// Returns the [key](Self::key) as a string, for use as an ordering key: messages with the same ordering key are
    /// processed in order. A key that is not printable text is hashed.
    pub fn ordering_key(&self) -> Option<String> {
        self.key().map(|key| key_text(key).into_owned())
    }

    /// Returns `true` for a Kafka tombstone: a message with a null value, which deletes its key. Its `payload` is
    /// empty.
    pub fn is_tombstone(&self) -> bool {
        self.headers.get_bytes(Self::TOMBSTONE_HEADER).is_some()
    }

    /// Returns `true` if the message was already acknowledged, but is being processed again because the database lost
    /// the commit, for example in a restore. Effects outside the database may already have happened.
    pub fn is_reread(&self) -> bool {
        self.headers.get_bytes(Self::REREAD_HEADER).is_some()
    }

    /// Returns the number of bytes in the payload and the headers.
    pub fn size(&self) -> usize {
        self.payload.len() + self.headers.size()
    }

    /// Returns the lease (the temporary ownership) under which this message is being processed. Only meaningful for a
    /// message that was dequeued from a store, rather than received from a broker.
    pub const fn lease(&self) -> Lease {
        Lease {
            id: self.id,
            token: self.token,
            attempt: self.attempt,
        }
    }
}

/// Converts a message's key to its [ordering key](Message::ordering_key). This is part of the stored format.
pub fn key_text(key: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(key) {
        Ok(text) if !text.is_empty() && !text.contains(char::is_control) => text.into(),
        _ => uuid::Uuid::new_v5(&MessageId::NAMESPACE, key).to_string().into(),
    }
}

/// Omits header values and the payload, because they may be secret.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("id", &self.id)
            .field("original_id", &self.original_id)
            .field("subject", &self.subject)
            .field("origin", &self.origin)
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}

/// Temporary ownership of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lease {
    /// The id of the leased message.
    pub id: MessageId,
    /// The fencing token, which is higher than the token of every earlier lease on the message. A downstream service
    /// that remembers the highest token it has seen can reject calls from consumers that have lost their lease.
    pub token: i64,
    /// The number of attempts so far, including this one.
    pub attempt: u32,
}

impl Lease {
    /// Keeps only the lease with the highest token for each message, because older leases are no longer valid.
    pub(crate) fn newest(mut leases: Vec<Self>) -> Vec<Self> {
        leases.sort_by_key(|lease| (lease.id, Reverse(lease.token)));
        leases.dedup_by_key(|lease| lease.id);
        leases
    }
}
