//! Enqueued messages that match no route.
//!
//! In a rolling deployment, a new replica enqueues a new type while old ones still take messages. So such a message goes back
//! to the store without using an attempt, and becomes a dead letter only if no replica has known it for an hour.

use std::time::Duration;

use inbox_core::{Error, Message, PendingMessage, RetryPolicy};

use crate::broker::publisher::is_named_follow_up;
use crate::engine::job::Task;
use crate::engine::options::{Options, Sources};
use crate::stored_texts::WAITS_FOR_ITS_TYPE;

const PATIENCE: Duration = Duration::from_secs(60 * 60);

const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

/// Returns the task for a message from the store, if it was enqueued and this consumer does not know its type.
pub(super) fn task(options: &Options, pending: &PendingMessage) -> Option<Task> {
    let (describe, message) = (options.unknown_type.as_ref()?, &pending.message);
    if !is_enqueued(options, message) {
        return None;
    }
    let problem = format!("no route matches this enqueued message with {}", describe.0(message)?);
    let seconds = pending
        .error
        .rsplit_once(WAITS_FOR_ITS_TYPE)
        .and_then(|(_, seconds)| seconds.parse().ok());
    let waited = Duration::from_secs(seconds.unwrap_or(0));
    if waited >= options.patience.of(PATIENCE) {
        let text = format!("{problem}; add one and retry it, or ignore its type with `Routes::ignore`");
        return Some(Task::Fail(Error::poison(text)));
    }
    // Without jitter, it would always be due just before this consumer's next poll.
    let pause = (waited / 4).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
    let pause = RetryPolicy::never().with_pauses(pause, pause).pause_after(1);
    let reason = format!("{problem}{WAITS_FOR_ITS_TYPE}{}", (waited + pause).as_secs());
    Some(Task::PassOn(Error::postpone(pause, reason)))
}

/// Brokers give their messages a position or a time.
fn is_enqueued(options: &Options, message: &Message) -> bool {
    options.sources == Sources::Store
        || (message.origin.is_empty() && message.published_at.is_none())
        || is_named_follow_up(message)
}
