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
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::message::{ConsumerGroup, Fingerprint, Key, follow_up};
use crate::store::types::PendingMessage;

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
    let sender = RUN.try_with(|run| run.group.clone()).ok();
    follow_up::fingerprint(content, sender.as_ref())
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
