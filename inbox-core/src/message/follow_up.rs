//! The fingerprint of a follow-up, which identifies the group whose handler sent it as well as its content.

use std::ops::Range;

use super::{ConsumerGroup, Fingerprint};

/// The bytes of a follow-up's [`fingerprint`] that are those of any enqueued message with its content. Fingerprints are
/// stored, so this layout must never change.
const CONTENT: Range<usize> = 0..10;
/// The bytes that hold [`HAS_SENDER`]. Version 0.1 stored more of the content's hash here and in [`SENDER`].
const FORMAT: Range<usize> = 10..12;
/// The bytes that hold a hash of the handler's group, or [`NO_HANDLER`].
const SENDER: Range<usize> = 12..16;

const HAS_SENDER: [u8; 2] = *b"by";
const NO_HANDLER: [u8; 4] = [0; 4];

/// Returns a follow-up's fingerprint, given the hash of its content. `sender` is `None` outside a handler.
pub(crate) fn fingerprint(content: Fingerprint, sender: Option<&ConsumerGroup>) -> Fingerprint {
    let mut bytes = *content.as_bytes();
    bytes[FORMAT].copy_from_slice(&HAS_SENDER);
    match sender {
        Some(group) => bytes[SENDER].copy_from_slice(&Fingerprint::of(group.as_str()).as_bytes()[SENDER]),
        None => bytes[SENDER].copy_from_slice(&NO_HANDLER),
    }
    Fingerprint::from_bytes(bytes)
}

/// Returns whether the follow-up with the [`fingerprint`] `given` repeats the one that was recorded with `stored`:
/// their content is equal, or handlers of one group have sent both.
///
/// Outside a handler, the content must be equal, because the caller's own transaction may have written the record. That
/// also applies to a record of version 0.1, which does not name its sender. If we assumed a rerun, we would drop
/// another group's event, whereas a failed rerun keeps its message.
pub(crate) fn repeats(given: Fingerprint, stored: Fingerprint) -> bool {
    let (given, stored) = (given.as_bytes(), stored.as_bytes());
    let has_same_sender = stored[FORMAT] == HAS_SENDER && stored[SENDER] == given[SENDER];
    given[CONTENT] == stored[CONTENT] || (has_same_sender && given[SENDER] != NO_HANDLER)
}
