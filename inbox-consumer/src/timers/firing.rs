//! [`Firing`]: decides what to do with a timer's [slot](Slot) once the slot is due. Does no I/O and reads no clock.
//!
//! Firing a timer enqueues its message. The slot is kept as a [pointer](Content::Fired) to that message. We recheck the
//! pointer periodically to measure how late the message is, and delete the pointer once the message has left the queue.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Content, Slot, whole};
use inbox_core::operators::TimerRequest;
use inbox_core::store::Due;
use inbox_core::{Message, MessageId, NewMessage, PendingMessage, PendingState};

use crate::engine::job::runs::mark_lookalike;

/// The bounds of the backoff between checks of whether a fired timer's message has been processed.
pub(super) const MIN_RECHECK_DELAY: Duration = Duration::from_secs(5);
pub(super) const MAX_RECHECK_DELAY: Duration = Duration::from_secs(5 * 60);

/// How often we check on a fired timer's message that is a dead letter or was discarded. Only an operator can revive
/// such a message, so the interval is long.
///
/// We keep the timer's row even for a discarded message. An operator may still retry that message, and cancelling the
/// timer then needs the row to find it.
const DEAD_RECHECK_DELAY: Duration = Duration::from_secs(60 * 60);

/// A timer that is dequeued more than this long before its due time is rescheduled instead of fired. In old data,
/// a timer's row can be due too early, because an operator's "retry all" command also applied to timers.
const EARLY_TOLERANCE: Duration = Duration::from_secs(1);

/// The changes to commit atomically for one timer.
pub(super) struct Firing {
    /// The timer's row as it was read. If the row has been modified since, none of the changes are applied.
    pub(super) snapshot: PendingMessage,
    pub(super) next: Option<(Slot, Due)>,
    /// The message to enqueue.
    pub(super) message: Option<NewMessage>,
    /// How long the timer's message has been due without being processed.
    pub(super) lateness: Duration,
}

impl Firing {
    pub(super) const fn delete(snapshot: PendingMessage) -> Self {
        Self {
            snapshot,
            next: None,
            message: None,
            lateness: Duration::ZERO,
        }
    }

    /// Plans the firing of a timer. `at` is its absolute due time, or `None` if it was set with a delay.
    pub(super) fn for_timer(
        snapshot: PendingMessage,
        request: Option<TimerRequest>,
        (message, at): (NewMessage, Option<SystemTime>),
        now: SystemTime,
    ) -> Self {
        let due = match request {
            Some(TimerRequest::Cancel) => return Self::delete(snapshot),
            Some(_) => now,
            // The creation time can be in the future: Redis keeps creation times increasing even if its clock steps
            // back. Adding the delay to such a time would fire the timer late. The store has dequeued the timer as due,
            // so we trust that instead.
            None if now + EARLY_TOLERANCE < snapshot.created_at => at.unwrap_or(now),
            None => at.unwrap_or(snapshot.created_at + message.delay),
        };
        if now + EARLY_TOLERANCE < due {
            let content = Content::Timer {
                message: Box::new(message),
                at: Some(due),
            };
            let slot = Slot::new(snapshot.message.original_id.clone(), content);
            return Self {
                next: Some((slot, Due::At(due))),
                ..Self::delete(snapshot)
            };
        }
        // For a timer set in the past, measure lateness from when it was set.
        let late_from = due.max(snapshot.created_at);
        let lateness = since(late_from, now);
        let pointer = pointer(&snapshot.message.original_id, message.message.id, late_from);
        Self {
            next: Some((pointer, Due::After(MIN_RECHECK_DELAY))),
            message: Some(with_due_time(mark_lookalike(message, &snapshot), due)),
            lateness,
            snapshot,
        }
    }

    /// Plans the next step for the row of a timer that has already fired. The row is checked again later if the timer's
    /// message is still in the store, and is deleted otherwise.
    ///
    /// `state` is the state of that message, or `None` if the message is gone.
    pub(super) fn for_pointer(
        snapshot: PendingMessage,
        slot: Slot,
        state: Option<PendingState>,
        now: SystemTime,
    ) -> Self {
        let late = since(slot.content.time().unwrap_or(now), now);
        let (delay, lateness) = match state {
            Some(PendingState::Waiting | PendingState::Running) => {
                ((late / 2).clamp(MIN_RECHECK_DELAY, MAX_RECHECK_DELAY), late)
            }
            Some(PendingState::Dead | PendingState::Discarded) => (DEAD_RECHECK_DELAY, Duration::ZERO),
            Some(PendingState::Leased) | None => return Self::delete(snapshot),
        };
        Self {
            next: Some((slot, Due::After(delay))),
            lateness,
            ..Self::delete(snapshot)
        }
    }

    /// Returns the key for the firing order: by due time, then by when the timer was set.
    pub(super) fn sort_key(&self) -> (Option<SystemTime>, SystemTime) {
        let due = self.message.as_ref().and_then(|message| message.message.due_at());
        (due, self.snapshot.created_at)
    }
}

/// Returns a [pointer](Content::Fired) to the enqueued message `id`, so that we can measure how late that message is.
pub(super) fn pointer(name: &str, id: MessageId, due: SystemTime) -> Slot {
    Slot::new(name.into(), Content::Fired { id, due })
}

pub(super) fn with_due_time(mut message: NewMessage, due: SystemTime) -> NewMessage {
    message.message.headers.remove(Message::DUE_HEADER);
    message
        .header(Message::DUE_HEADER, format_time(due))
        .delay(Duration::ZERO)
}

fn format_time(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(whole(time)).to_string()
}

pub(super) fn since(time: SystemTime, now: SystemTime) -> Duration {
    now.duration_since(time).unwrap_or_default()
}
