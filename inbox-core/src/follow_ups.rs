//! Tells a repeated follow-up from a different one with the same name.
//!
//! A follow-up's id is derived from its cause and a name, and its content may rightly differ when the cause runs again.
//! If the id is taken, we must therefore rule out two mistakes:
//!
//! - **The handler has used the name twice.** A store does not report which transaction wrote a record, so a task-local
//!   tracks what the current handler run has sent.
//! - **Another consumer group has used the name.** The follow-up's [`fingerprint`] identifies the group whose handler
//!   sent it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::message::{ConsumerGroup, Fingerprint, Key};
use crate::store::types::PendingMessage;

/// The bytes of a follow-up's [`fingerprint`] that are those of any enqueued message with its content. Fingerprints are
/// stored, so this layout must never change.
const CONTENT: Range<usize> = 0..10;
/// The bytes that hold [`HAS_SENDER`]. Version 0.1 stored more of the content's hash here and in [`SENDER`].
const FORMAT: Range<usize> = 10..12;
/// The bytes that hold a hash of the handler's group, or [`NO_HANDLER`].
const SENDER: Range<usize> = 12..16;

const HAS_SENDER: [u8; 2] = *b"by";
const NO_HANDLER: [u8; 4] = [0; 4];

/// The hash of a follow-up's content, and its delay.
type Content = (Option<Fingerprint>, Duration);

struct HandlerRun {
    group: ConsumerGroup,
    sent: Mutex<BTreeMap<Key, Content>>,
}

tokio::task_local! {
    static RUN: HandlerRun;
}

/// Runs `handler` as one handler run of `group`.
pub(crate) fn track<F: Future>(group: &ConsumerGroup, handler: F) -> impl Future<Output = F::Output> + use<F> {
    let run = HandlerRun {
        group: group.clone(),
        sent: Mutex::default(),
    };
    RUN.scope(run, handler)
}

/// Returns the fingerprint of a follow-up that the caller sends, given the hash of its content.
pub(crate) fn fingerprint(content: Fingerprint) -> Fingerprint {
    let mut bytes = *content.as_bytes();
    bytes[FORMAT].copy_from_slice(&HAS_SENDER);
    match RUN.try_with(|run| Fingerprint::of(run.group.as_str())) {
        Ok(group) => bytes[SENDER].copy_from_slice(&group.as_bytes()[SENDER]),
        Err(_) => bytes[SENDER].copy_from_slice(&NO_HANDLER),
    }
    Fingerprint::from_bytes(bytes)
}

/// Returns whether the follow-up with the [`fingerprint`] `given` repeats the one that was recorded with `stored`:
/// their content is equal, or handlers of one group have sent both.
///
/// Outside a handler, the content must be equal, because the caller's own transaction may have written the record. A
/// record without a sender counts as a handler's own, so that a message from before the upgrade can run again.
pub(crate) fn repeats(given: Fingerprint, stored: Fingerprint) -> bool {
    let (given, stored) = (given.as_bytes(), stored.as_bytes());
    let has_other_sender = stored[FORMAT] == HAS_SENDER && stored[SENDER] != given[SENDER];
    given[CONTENT] == stored[CONTENT] || (given[SENDER] != NO_HANDLER && !has_other_sender)
}

/// Records a follow-up that the store has accepted as new. An earlier one with its id must have been rolled back.
pub(crate) fn record_stored(follow_up: &PendingMessage, delay: Duration) {
    with_sent(|sent| sent.insert(follow_up.key(), (follow_up.content, delay)));
}

/// Records a follow-up whose id was taken. Returns whether it differs from the first one that this handler run sent
/// under that id.
pub(crate) fn record_skipped(follow_up: &PendingMessage, delay: Duration) -> bool {
    let content = (follow_up.content, delay);
    with_sent(|sent| *sent.entry(follow_up.key()).or_insert(content)).is_some_and(|first| first != content)
}

fn with_sent<T>(access: impl FnOnce(&mut BTreeMap<Key, Content>) -> T) -> Option<T> {
    RUN.try_with(|run| access(&mut run.sent.lock().unwrap_or_else(PoisonError::into_inner)))
        .ok()
}
