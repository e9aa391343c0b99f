//! The message groups and deduplication ids of FIFO queues and topics. Other processes rely on these texts, so they
//! must not change.

use inbox_core::Message;
use sha2::{Digest, Sha256};

/// The longest group that AWS accepts.
const MAX_GROUP_LEN: usize = 128;

/// How the group of a message without a key begins.
const NO_KEY_PREFIX: &str = "inbox-no-key-";

/// Returns the group of an outgoing message. Without a key, it has its own, so that it waits for no other message.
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

/// Makes the group of an incoming message its key. A key in its headers stays only if the group was derived from it,
/// because SQS keeps the order of nothing else.
pub(crate) fn set_key(message: &mut Message, group: &str) {
    if message.key().is_some_and(|key| group_of_key(key) == group) {
        return;
    }
    message.headers.remove(Message::KEY_HEADER);
    if !group.starts_with(NO_KEY_PREFIX) {
        message.headers.append(Message::KEY_HEADER, group.as_bytes());
    }
}

/// AWS confirms and drops a message that repeats this text within five minutes. So it covers more than the id: only a
/// copy is dropped, and the receiver decides about the rest.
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
