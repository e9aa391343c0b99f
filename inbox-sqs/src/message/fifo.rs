//! Derives message group ids and deduplication ids for FIFO queues and topics. Other processes rely on these values, so
//! the derivation must not change.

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

/// Sets an incoming message's key from its message group id. An existing key header is kept only if the group id was
/// derived from it, because SQS guarantees order only within a group.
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
/// minutes. We hash the whole message rather than just its id, so that AWS drops only exact duplicates and the receiver
/// handles the rest.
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
