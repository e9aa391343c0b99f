//! Tracks in a task-local which messages the current handler is processing, so that enqueues and timers can refer to
//! those messages.

use crate::follow_ups;
use crate::message::{ConsumerGroup, MessageId};

tokio::task_local! {
    /// The group and ids of the messages that the current handler is processing.
    static HANDLED: (ConsumerGroup, Vec<MessageId>);
}

/// Runs `handler` with `ids` registered as the messages that it is processing.
///
/// This lets us detect a handler that enqueues its own message id for `group`, such as a reminder that wants to run
/// again. The new message would never run, so we report an id conflict, even if the content is identical. We also
/// detect two different follow-ups with one name.
pub fn handling<F: Future>(
    group: &ConsumerGroup,
    ids: Vec<MessageId>,
    handler: F,
) -> impl Future<Output = F::Output> + use<F> {
    HANDLED.scope((group.clone(), ids), follow_ups::track(group, handler))
}

/// Returns the group and id of the message that the current handler is processing. Returns `None` outside a handler, or
/// if the handler is processing several messages.
pub(crate) fn handled_message() -> Option<(ConsumerGroup, MessageId)> {
    let only = |(group, ids): &(ConsumerGroup, Vec<MessageId>)| match ids[..] {
        [id] => Some((group.clone(), id)),
        _ => None,
    };
    HANDLED.try_with(only).ok().flatten()
}

/// Returns the current handler's consumer group if the handler is processing several messages at once.
pub(crate) fn handled_batch() -> Option<ConsumerGroup> {
    let several = |(group, ids): &(ConsumerGroup, Vec<MessageId>)| (ids.len() > 1).then(|| group.clone());
    HANDLED.try_with(several).ok().flatten()
}

/// Returns whether the current handler is processing the given message.
pub(super) fn is_handled(group: &ConsumerGroup, id: MessageId) -> bool {
    HANDLED.try_with(|(handler_group, ids)| handler_group == group && ids.contains(&id)) == Ok(true)
}
