//! [`Firing`]: decides what to do with a due timer slot. Does no I/O and reads no clock.
//!
//! Firing a timer enqueues its message and turns the slot into a *pointer* to that message. The pointer is rechecked,
//! to measure lateness, until the message is no longer pending.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Content, Slot, whole};
use inbox_core::operators::TimerRequest;
use inbox_core::store::Due;
use inbox_core::{Message, MessageId, NewMessage, PendingMessage, PendingState};

/// The bounds of the backoff between checks of whether a fired timer's message has been processed.
pub(super) const MIN_RECHECK_DELAY: Duration = Duration::from_secs(5);
pub(super) const MAX_RECHECK_DELAY: Duration = Duration::from_secs(5 * 60);

/// The recheck interval if a fired timer's message is a dead letter, which waits for an operator. We keep tracking even
/// a discarded message, because it can still be retried and then cancelled.
const DEAD_RECHECK_DELAY: Duration = Duration::from_secs(60 * 60);

/// A timer that is dequeued more than this long before its due time is rescheduled instead of fired. This happens
/// because "retry all" in older versions makes every timer slot due.
const EARLY_TOLERANCE: Duration = Duration::from_secs(1);

/// The changes to commit atomically for one timer slot.
pub(super) struct Firing {
    /// The slot as it was read. The changes are dropped if the slot has been modified since.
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
            // A creation time in the future is unusable: after its clock steps back, Redis still dates new slots later
            // than existing ones. Only the slot's due time in the store is reliable.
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
            message: Some(with_due_time(message, due)),
            lateness,
            snapshot,
        }
    }

    /// Plans the recheck of a fired timer's slot, which points to the enqueued message. `state` is that message's
    /// state, or `None` if it is no longer pending.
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

/// Returns a pointer slot, which tracks an enqueued message until it has been processed.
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
