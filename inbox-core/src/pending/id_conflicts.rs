//! [`Enqueuing`]: notices a message that is dropped because a different one has its id.

use std::time::Duration;

use super::running_handler::is_handled;
use crate::error::{Error, ErrorKind, Result};
use crate::message::ConsumerGroup;
use crate::store::types::{Enqueued, NewMessage, PendingMessage};
use crate::telemetry::meter;

/// What happens if a different message has the id of a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// The new message counts as a duplicate.
    Warn,
    /// The caller gets an error.
    Fail,
}

/// A message on its way into a store.
#[derive(Debug)]
pub struct Enqueuing {
    /// The message to pass to the store.
    pub pending: PendingMessage,
    /// The delay to pass to the store.
    pub delay: Duration,
    on_conflict: OnConflict,
}

impl Enqueuing {
    /// Prepares a message for a store, which will compare its content.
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

    /// Turns the store's answer into the caller's, and counts a conflict.
    ///
    /// # Errors
    ///
    /// Returns the store's error, unless it is a conflict that only needs a warning.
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
        tracing::warn!(%group, message_id = %message.id, error = %conflict, "dropping a message whose id is taken");
        Ok(Enqueued::Duplicate)
    }
}
