//! Tells the runs of schedules and of `Inbox::request_run` from other messages.
//!
//! A requested run is known only by its form, which is part of the stored format. An application can give a timer's
//! message that form too, so we mark such a message when the timer fires.

use inbox_core::for_consumers::timers::Slot;
use inbox_core::uuid::Uuid;
use inbox_core::{NewMessage, PendingMessage};

/// Marks a timer's message that has the form of a requested run. The header is part of the stored format. A relay
/// publishes it, so its value says nothing about the timer.
const TIMER_HEADER: &str = "Inbox-Timer";

/// Returns whether a pending message is a run of a schedule or of `Inbox::request_run`. The key of such runs only keeps
/// them from overlapping, and one failed run must not stop all later ones.
pub(crate) fn is_recurring_run(pending: &PendingMessage) -> bool {
    let (Some(key), message) = (&pending.ordering_key, &pending.message) else {
        return false;
    };
    let is_requested = has_id_of_requested_run(&message.original_id, key)
        // A broker's message has an origin, and may carry the due time of another application's timer.
        && message.origin.is_empty()
        && message.due_at().is_some()
        && message.headers.get(TIMER_HEADER).is_none();
    is_requested || *key == Slot::runs_key(&message.subject)
}

/// Marks the message of the timer in `row` if it would pass for a requested run without being one.
pub(crate) fn mark_lookalike(message: NewMessage, row: &PendingMessage) -> NewMessage {
    let (name, id) = (&row.message.original_id, &message.message.original_id);
    let is_set_timer = || {
        let key = Slot::owner(&row.group).and_then(|group| Slot::of_timer(&group, name).ok());
        key.is_some_and(|key| key == row.key())
    };
    match &message.ordering_key {
        Some(key) if has_id_of_requested_run(id, key) && is_set_timer() => message.header(TIMER_HEADER, "true"),
        _ => message,
    }
}

/// A requested run has the job's name as its ordering key, and `NAME@UUID` as its id.
fn has_id_of_requested_run(id: &str, ordering_key: &str) -> bool {
    (id.rsplit_once('@')).is_some_and(|(name, suffix)| name == ordering_key && Uuid::try_parse(suffix).is_ok())
}
