//! Derives message group ids and deduplication ids for FIFO queues and topics. Processes that run different releases
//! must derive the same ids for a message, so the derivation must not change.

use inbox_core::Message;
use sha2::{Digest, Sha256};

/// Maximum length of a message group id that AWS accepts.
const MAX_GROUP_LEN: usize = 128;

/// Prefix of the message group id generated for a message without an ordering key.
const NO_KEY_PREFIX: &str = "inbox-no-key-";

/// Returns the message group id for an outgoing message. A message without a key gets a group of its own, so that it
/// never waits for other messages.
pub(crate) fn group_of(message: &Message) -> String {
    match message.key() {
        Some(key) => group_of_key(key),
        None => format!("{NO_KEY_PREFIX}{}", hash([message.original_id.as_bytes()])),
    }
}

pub(crate) fn group_of_key(key: &[u8]) -> String {
    let is_allowed = (1..=MAX_GROUP_LEN).contains(&key.len()) && key.iter().all(u8::is_ascii_graphic);
    if is_allowed && !key.starts_with(NO_KEY_PREFIX.as_bytes()) {
        String::from_utf8_lossy(key).into_owned()
    } else {
        hash([key])
    }
}

/// Sets an incoming message's ordering key to its SQS message group id, because SQS keeps order only within a group.
///
/// There are two exceptions for messages from our publishers:
///
/// - If the group id was derived from the key in the message's header, for example by hashing, that key is kept.
/// - If the group id was generated for a message without a key, the message gets no key.
pub(crate) fn set_key(message: &mut Message, group: &str) {
    if message.key().is_some_and(|key| group_of_key(key) == group) {
        return;
    }
    message.headers.remove(Message::KEY_HEADER);
    if !group.starts_with(NO_KEY_PREFIX) {
        message.headers.append(Message::KEY_HEADER, group.as_bytes());
    }
}

/// Returns the FIFO deduplication id. AWS accepts but silently drops a message that repeats this id within five
/// minutes.
///
/// We hash the whole message, so that AWS drops only exact copies. If two different messages share a message id, both
/// reach the consumer, which decides what to do.
pub(crate) fn deduplication_id(message: &Message) -> String {
    let fields = [
        message.original_id.as_bytes(),
        message.subject.as_bytes(),
        &message.payload,
    ];
    let headers = message
        .headers
        .iter()
        .flat_map(|(name, value)| [name.as_bytes(), value]);
    hash(fields.into_iter().chain(headers))
}

fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    format!("{:x}", hash.finalize())
}
