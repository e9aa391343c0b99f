//! [`Firing`]: what becomes of a due timer, or of a pointer to its message. It does no I/O and reads no clock.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Content, Slot, whole};
use inbox_core::operators::TimerRequest;
use inbox_core::store::Due;
use inbox_core::{Message, MessageId, NewMessage, PendingMessage, PendingState};

/// The time until a consumer looks again whether a message is processed grows between these limits.
pub(super) const MIN_RECHECK_DELAY: Duration = Duration::from_secs(5);
pub(super) const MAX_RECHECK_DELAY: Duration = Duration::from_secs(5 * 60);

/// A dead letter waits for an operator, which takes longer. Even a discarded one can be retried, and then cancelled.
const DEAD_RECHECK_DELAY: Duration = Duration::from_secs(60 * 60);

/// A timer that is taken earlier than this waits again. "Retry all" of an older program makes all slots due.
const EARLY_TOLERANCE: Duration = Duration::from_secs(1);

/// The changes for one slot, which are committed together.
pub(super) struct Firing {
    /// The slot as it was read. If it has changed since, nothing must happen.
    pub(super) snapshot: PendingMessage,
    pub(super) next: Option<(Slot, Due)>,
    /// The message to enqueue.
    pub(super) message: Option<NewMessage>,
    /// How long one of its messages has been due without being processed.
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

    /// `at` is the timer's time, unless it has a delay.
    pub(super) fn for_timer(
        snapshot: PendingMessage,
        request: Option<TimerRequest>,
        (message, at): (NewMessage, Option<SystemTime>),
        now: SystemTime,
    ) -> Self {
        let due = match request {
            Some(TimerRequest::Cancel) => return Self::delete(snapshot),
            Some(_) => now,
            // After its clock has gone back, Redis dates new slots behind the earlier ones. Only their due time is right.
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
        // A timer for the past is not late before it is set.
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

    /// `state` is that of the message to which the slot points, if it is still pending.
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

    /// Returns its position in the order in which timers fire: by their times, and then as they were set.
    pub(super) fn sort_key(&self) -> (Option<SystemTime>, SystemTime) {
        let due = self.message.as_ref().and_then(|message| message.message.due_at());
        (due, self.snapshot.created_at)
    }
}

/// Returns a slot that points to a message.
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
