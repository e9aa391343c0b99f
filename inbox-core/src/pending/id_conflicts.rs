//! [`Enqueuing`]: detects id conflicts, where a different message already has the id of a new message.

use std::time::Duration;

use super::canceled_ids::warn_if_canceled;
use crate::error::{Error, ErrorKind, Result};
use crate::follow_ups;
use crate::message::ConsumerGroup;
use crate::running_handler::is_handled;
use crate::store::types::{Enqueued, NewMessage, PendingMessage};
use crate::telemetry::meter;

/// Which earlier messages with its id a new message conflicts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConflictsWith {
    AnyOther,
    /// For a follow-up, which may rightly differ when its cause runs again. See [`follow_ups`].
    OtherFollowUp,
    Nothing,
}

/// A message that is being enqueued, together with its rule for id conflicts.
#[derive(Debug)]
pub struct Enqueuing {
    /// The message to pass to the store.
    pub pending: PendingMessage,
    /// The delay to pass to the store.
    pub delay: Duration,
    conflicts_with: ConflictsWith,
}

impl Enqueuing {
    /// Prepares a message for the store, and attaches a hash of its content. If the id already exists, the store
    /// compares the hashes to tell a true duplicate from a different message with the same id.
    pub fn new(message: NewMessage, group: ConsumerGroup) -> Self {
        let conflicts_with = if message.is_first_wins() {
            ConflictsWith::Nothing
        } else if message.is_follow_up() {
            ConflictsWith::OtherFollowUp
        } else {
            ConflictsWith::AnyOther
        };
        let (content, is_follow_up) = (message.fingerprint(), message.is_follow_up());
        let (mut pending, delay) = message.into_pending(group);
        pending.content = Some(if is_follow_up {
            follow_ups::fingerprint(content)
        } else {
            content
        });
        pending.is_follow_up = is_follow_up;
        pending.message.continue_trace(None);
        Self {
            pending,
            delay,
            conflicts_with,
        }
    }

    /// Converts the store's result into the result for the caller, and counts an id conflict.
    ///
    /// # Errors
    ///
    /// Returns the store's error, or [`ErrorKind::PayloadMismatch`] for an id conflict.
    pub fn finish(&self, result: Result<Enqueued>) -> Result<Enqueued> {
        let mismatch = match result {
            Ok(Enqueued::New) => {
                if self.conflicts_with == ConflictsWith::OtherFollowUp {
                    follow_ups::record_stored(&self.pending, self.delay);
                }
                return Ok(Enqueued::New);
            }
            Ok(Enqueued::Duplicate) => None,
            Err(error) if error.kind() == ErrorKind::PayloadMismatch => Some(error),
            Err(error) => return Err(error),
        };
        let conflict = match self.conflicts_with {
            ConflictsWith::AnyOther => mismatch.or_else(|| self.handled_id_conflict()),
            ConflictsWith::OtherFollowUp => self.follow_up_conflict(mismatch.is_some()),
            ConflictsWith::Nothing => None,
        };
        if let Some(conflict) = conflict {
            meter::id_conflict(&self.pending.group);
            return Err(conflict);
        }
        if self.conflicts_with != ConflictsWith::Nothing {
            meter::duplicate_enqueue(&self.pending.group);
            warn_if_canceled(&self.pending.key());
        }
        Ok(Enqueued::Duplicate)
    }

    fn handled_id_conflict(&self) -> Option<Error> {
        let PendingMessage { group, message, .. } = &self.pending;
        is_handled(group, message.id).then(|| {
            let text = format!(
                "the handler of message {:?} has enqueued this id again, so the new message was not stored; give each \
                 run its own id",
                message.original_id
            );
            Error::new(ErrorKind::PayloadMismatch, text)
        })
    }

    fn follow_up_conflict(&self, contradicts_record: bool) -> Option<Error> {
        let advice = if follow_ups::record_skipped(&self.pending, self.delay) {
            "give each follow-up of a message its own name, such as `item-3`"
        } else if contradicts_record {
            "give each follow-up of a message its own name, also across consumer groups that share an outbox, or, if \
             it only repeats the first, call `NewMessage::first_wins`"
        } else {
            return None;
        };
        let PendingMessage { group, message, .. } = &self.pending;
        let text = format!(
            "group {group} already has a different {} with this name, so this one was not stored; {advice}",
            message.origin
        );
        Some(Error::new(ErrorKind::PayloadMismatch, text))
    }
}
