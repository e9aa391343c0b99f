//! Knows which messages the running handler has, so that enqueues and timers can refer to them.

use crate::message::{ConsumerGroup, MessageId};

tokio::task_local! {
    /// The messages of the handler that is running.
    static HANDLED: (ConsumerGroup, Vec<MessageId>);
}

/// Runs the handler of these messages. If it enqueues one of their ids for `group`, that is a conflict even with the
/// same content: a reminder that enqueues itself wants to run again.
pub fn handling<F: Future>(
    group: &ConsumerGroup,
    ids: Vec<MessageId>,
    handler: F,
) -> impl Future<Output = F::Output> + use<F> {
    HANDLED.scope((group.clone(), ids), handler)
}

/// Returns the group whose consumer has called the running code.
pub fn handled_group() -> Option<ConsumerGroup> {
    HANDLED.try_with(|(group, _)| group.clone()).ok()
}

/// Returns the message whose handler is running, unless that has a whole batch.
pub(crate) fn handled_message() -> Option<(ConsumerGroup, MessageId)> {
    let only = |(group, ids): &(ConsumerGroup, Vec<MessageId>)| match ids[..] {
        [id] => Some((group.clone(), id)),
        _ => None,
    };
    HANDLED.try_with(only).ok().flatten()
}

/// Returns the group whose handler is running for several messages at once.
pub(crate) fn handled_batch() -> Option<ConsumerGroup> {
    let several = |(group, ids): &(ConsumerGroup, Vec<MessageId>)| (ids.len() > 1).then(|| group.clone());
    HANDLED.try_with(several).ok().flatten()
}

/// Returns whether the running handler has this message.
pub(super) fn is_handled(group: &ConsumerGroup, id: MessageId) -> bool {
    HANDLED.try_with(|(handler_group, ids)| handler_group == group && ids.contains(&id)) == Ok(true)
}
