//! Describes the running handler in a task-local, so that its enqueues, timers, cancellations and answers can refer to
//! its messages and to each other.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::message::{ConsumerGroup, Fingerprint, Key, MessageId};
use crate::store::types::Resolution;

tokio::task_local! {
    static RUNNING: RunningHandler;
}

struct RunningHandler {
    group: ConsumerGroup,
    sent: Mutex<Sent>,
    /// Set within a consumer's handler, also if that handler has called `Inbox::process` for another message.
    handled: Option<Arc<Handled>>,
}

/// The [follow-ups](crate::follow_ups) of one handler run, each with the hash of its content, and its delay.
pub(crate) type Sent = BTreeMap<Key, (Option<Fingerprint>, Duration)>;

/// The messages that a consumer's handler is processing.
struct Handled {
    group: ConsumerGroup,
    ids: Vec<MessageId>,
    resolution: Option<Resolution>,
    cancels: Cancels,
}

/// The messages that the handlers of one transaction have tried to cancel.
///
/// Suppose that one transaction processes the stored messages A and B. It deletes both from the store up front, and
/// then runs their handlers. If A's handler cancels B, the cancellation finds nothing to delete, and B would still run.
/// The consumer therefore checks this list before it runs each handler.
#[derive(Debug, Clone, Default)]
pub struct Cancels(Arc<Mutex<Vec<Key>>>);

impl Cancels {
    /// Returns whether any recorded key satisfies `condition`.
    pub fn any(&self, condition: impl FnMut(&Key) -> bool) -> bool {
        lock(&self.0).iter().any(condition)
    }
}

/// Runs a consumer's `handler` with `ids` registered as the messages that it is processing, and adds to `cancels` every
/// message that it tries to cancel.
///
/// This lets us detect a handler that enqueues its own message id for `group`, such as a reminder that wants to run
/// again. The new message would never run, so we report an id conflict, even if the content is identical. We also
/// detect two different follow-ups with one name.
///
/// For a failure handler, pass its message's `resolution`, which an answer would otherwise replace.
pub fn handling<F: Future>(
    group: &ConsumerGroup,
    ids: Vec<MessageId>,
    resolution: Option<Resolution>,
    cancels: &Cancels,
    handler: F,
) -> impl Future<Output = F::Output> + use<F> {
    let messages = Handled {
        group: group.clone(),
        ids,
        resolution,
        cancels: cancels.clone(),
    };
    RUNNING.scope(RunningHandler::new(group, Some(Arc::new(messages))), handler)
}

/// Runs the `handler` of `Inbox::process` or its batch form, as one handler run of `group`.
pub(crate) fn processing<F: Future>(group: &ConsumerGroup, handler: F) -> impl Future<Output = F::Output> + use<F> {
    RUNNING.scope(RunningHandler::new(group, handled()), handler)
}

impl RunningHandler {
    fn new(group: &ConsumerGroup, handled: Option<Arc<Handled>>) -> Self {
        Self {
            group: group.clone(),
            sent: Mutex::default(),
            handled,
        }
    }
}

fn handled() -> Option<Arc<Handled>> {
    RUNNING.try_with(|running| running.handled.clone()).ok()?
}

/// Returns the running handler's consumer group, or `None` outside a handler.
pub(crate) fn group() -> Option<ConsumerGroup> {
    RUNNING.try_with(|running| running.group.clone()).ok()
}

/// Calls `access` with what the running handler has sent. Returns `None` outside a handler.
pub(crate) fn with_sent<T>(access: impl FnOnce(&mut Sent) -> T) -> Option<T> {
    RUNNING.try_with(|running| access(&mut lock(&running.sent))).ok()
}

/// Returns the group and id of the message that the current handler is processing. Returns `None` outside a handler, or
/// if the handler is processing several messages.
pub(crate) fn handled_message() -> Option<(ConsumerGroup, MessageId)> {
    let handled = handled().filter(|handled| handled.ids.len() == 1)?;
    Some((handled.group.clone(), handled.ids[0]))
}

/// Returns the current handler's consumer group if the handler is processing several messages at once.
pub(crate) fn handled_batch() -> Option<ConsumerGroup> {
    Some(handled().filter(|handled| handled.ids.len() > 1)?.group.clone())
}

/// Returns whether the current handler is processing the given message.
pub(crate) fn is_handled(group: &ConsumerGroup, id: MessageId) -> bool {
    handled().is_some_and(|handled| handled.group == *group && handled.ids.contains(&id))
}

/// Returns how the given message ends, if the current handler is its failure handler.
pub(crate) fn resolution_of(group: &ConsumerGroup, id: MessageId) -> Option<Resolution> {
    handled()?.resolution.clone().filter(|_| is_handled(group, id))
}

/// Records that the running handler tried to cancel the message with `key`. Does nothing outside a handler.
pub(crate) fn record_cancel(key: Key) {
    if let Some(handled) = handled() {
        lock(&handled.cancels.0).push(key);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
