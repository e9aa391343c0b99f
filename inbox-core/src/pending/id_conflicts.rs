//! [`Enqueuing`]: detects id conflicts, where a new message is dropped because a different message already has its id.

use std::time::Duration;

use super::running_handler::is_handled;
use crate::error::{Error, ErrorKind, Result};
use crate::message::ConsumerGroup;
use crate::store::types::{Enqueued, NewMessage, PendingMessage};
use crate::telemetry::meter;

/// What to do if a new message's id was already used for a different message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// Log a warning, and treat the new message as a duplicate.
    Warn,
    /// Return an error to the caller.
    Fail,
}

/// A message that is being enqueued, together with its policy for id conflicts.
#[derive(Debug)]
pub struct Enqueuing {
    /// The message to pass to the store.
    pub pending: PendingMessage,
    /// The delay to pass to the store.
    pub delay: Duration,
    on_conflict: OnConflict,
}

impl Enqueuing {
    /// Prepares a message for the store, and attaches a hash of its content. If the id already exists, the store
    /// compares the hashes to tell a true duplicate from a different message with the same id.
    pub fn new(message: NewMessage, group: ConsumerGroup, on_conflict: OnConflict) -> Self {
        let on_conflict = if message.has_derived_id() {
            OnConflict::Fail
        } else {
            on_conflict
        };
        let content = message.fingerprint();
        let (mut pending, delay) = message.into_pending(group);
        pending.content = Some(content);
        pending.message.continue_trace(None);
        Self {
            pending,
            delay,
            on_conflict,
        }
    }

    /// Converts the store's result into the result for the caller. If there was an id conflict, counts it and applies
    /// the [`OnConflict`] policy.
    ///
    /// # Errors
    ///
    /// Returns the store's error. An id conflict is an error only with [`OnConflict::Fail`].
    pub fn finish(&self, result: Result<Enqueued>) -> Result<Enqueued> {
        let group = &self.pending.group;
        let message = &self.pending.message;
        let conflict = match result {
            Err(error) if error.kind() == ErrorKind::PayloadMismatch => error,
            Ok(Enqueued::Duplicate) if is_handled(group, message.id) => {
                let text = format!(
                    "the handler of message {:?} has enqueued this id again, so the new message was not stored; give each \
                     run its own id",
                    message.original_id
                );
                Error::new(ErrorKind::PayloadMismatch, text)
            }
            result => return result,
        };
        meter::id_conflict(group);
        if self.on_conflict == OnConflict::Fail {
            return Err(conflict);
        }
        tracing::warn!(
            code = "message_id_conflict",
            %group, message_id = %message.id, error = %conflict,
            help = "The message was not stored, so you cannot retry it. If it is a different event, enqueue or send it \
                    again with its own id. If it only repeats the earlier event, a new id would repeat the effects.",
            "dropped a new message because its id was already used; it will not be processed or sent"
        );
        Ok(Enqueued::Duplicate)
    }
}
