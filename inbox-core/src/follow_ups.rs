//! Tracks in a task-local which follow-ups the current handler run has sent.
//!
//! A follow-up's id is derived from its cause and a name. If the id is taken, either the cause is running again, or the
//! handler has used one name twice. A store cannot tell the two apart, because it does not report which transaction
//! wrote a record.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::message::{Fingerprint, Key};
use crate::store::types::PendingMessage;

/// The hash of a follow-up's content, and its delay.
type Content = (Option<Fingerprint>, Duration);

tokio::task_local! {
    static SENT: Mutex<BTreeMap<Key, Content>>;
}

/// What the current handler run has sent earlier under a follow-up's id.
pub(crate) enum Earlier {
    DifferentInThisRun,
    NoneDifferentInThisRun,
    /// The caller is not running inside a handler.
    Unknown,
}

/// Runs `handler` as one handler run.
pub(crate) fn track<F: Future>(handler: F) -> impl Future<Output = F::Output> + use<F> {
    SENT.scope(Mutex::default(), handler)
}

/// Records a follow-up that the store has accepted as new. An earlier one with its id must have been rolled back.
pub(crate) fn record_stored(follow_up: &PendingMessage, delay: Duration) {
    with_sent(|sent| sent.insert(follow_up.key(), (follow_up.content, delay)));
}

/// Records a follow-up whose id was taken, and compares it with the first one that this run sent under that id.
pub(crate) fn record_skipped(follow_up: &PendingMessage, delay: Duration) -> Earlier {
    let content = (follow_up.content, delay);
    match with_sent(|sent| *sent.entry(follow_up.key()).or_insert(content)) {
        Some(first) if first == content => Earlier::NoneDifferentInThisRun,
        Some(_) => Earlier::DifferentInThisRun,
        None => Earlier::Unknown,
    }
}

fn with_sent<T>(access: impl FnOnce(&mut BTreeMap<Key, Content>) -> T) -> Option<T> {
    SENT.try_with(|sent| access(&mut sent.lock().unwrap_or_else(PoisonError::into_inner)))
        .ok()
}
