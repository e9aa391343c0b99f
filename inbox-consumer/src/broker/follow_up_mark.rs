//! The header with which a relay tells receivers that duplicates of a message can have a different payload.
//!
//! After a database restore, a handler sends its [follow-ups](crate::Outbox::follow_up_as) again, with the same ids but
//! perhaps with new timestamps. Without the mark, a receiver would dead-letter them for reusing an id.
//!
//! The header's value is a hash of the id and the payload, because Kafka Streams and other tools copy headers to
//! unrelated messages. Senders and receivers of different versions must agree on it, so it must never change.

use inbox_core::{Fingerprint, Message};

use super::publisher::is_named_follow_up;

const HEADER: &str = "Inbox-Follow-Up";

/// Marks an outgoing message if it is a follow-up.
pub(crate) fn add(message: &mut Message) {
    if is_named_follow_up(message) {
        let mark = mark(message, Fingerprint::of(&message.payload));
        message.headers.remove(HEADER);
        message.headers.push(HEADER, mark);
    }
}

/// Returns whether an incoming message, whose payload has the fingerprint `payload`, is a follow-up.
///
/// Returns `false` if the consumer reads its ids from elsewhere, such as a payload field. Two messages that share such
/// an id need not be the same follow-up.
pub(crate) fn is_marked(message: &Message, payload: Fingerprint) -> bool {
    let header = message.headers.get(HEADER);
    header.is_some_and(|value| value == mark(message, payload))
}

fn mark(message: &Message, payload: Fingerprint) -> String {
    Fingerprint::of([message.original_id.as_bytes(), payload.as_bytes()].concat()).to_string()
}
