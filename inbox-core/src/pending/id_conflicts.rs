//! [`Enqueuing`]: detects id conflicts, where a different message already has the id of a new message.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::running_handler::is_handled;
use crate::error::{Error, ErrorKind, Result};
use crate::follow_ups::{self, Earlier};
use crate::message::ConsumerGroup;
use crate::store::types::{Enqueued, NewMessage, PendingMessage};
use crate::telemetry::meter;

/// Which earlier messages with its id a new message conflicts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConflictsWith {
    AnyOther,
    /// For a follow-up, which may rightly differ when its cause runs again.
    OtherOfThisRun,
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
            ConflictsWith::OtherOfThisRun
        } else {
            ConflictsWith::AnyOther
        };
        let content = message.fingerprint();
        let (mut pending, delay) = message.into_pending(group);
        pending.content = Some(content);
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
                if self.conflicts_with == ConflictsWith::OtherOfThisRun {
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
            ConflictsWith::OtherOfThisRun => self.follow_up_conflict(mismatch.is_some()),
            ConflictsWith::Nothing => None,
        };
        conflict.map_or(Ok(Enqueued::Duplicate), |conflict| {
            meter::id_conflict(&self.pending.group);
            Err(conflict)
        })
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

    fn follow_up_conflict(&self, differs_from_record: bool) -> Option<Error> {
        let advice = match follow_ups::record_skipped(&self.pending, self.delay) {
            Earlier::DifferentInThisRun => "give each follow-up of a message its own name, such as `item-3`",
            // The record may have been written by the caller's own transaction, and skipping would then lose an event.
            Earlier::Unknown if differs_from_record => {
                "give each follow-up of a message its own name or, if the message is only running again, call \
                 `NewMessage::first_wins`"
            }
            Earlier::NoneDifferentInThisRun if differs_from_record => {
                self.report_differing_follow_up();
                return None;
            }
            Earlier::Unknown | Earlier::NoneDifferentInThisRun => return None,
        };
        let PendingMessage { group, message, .. } = &self.pending;
        let text = format!(
            "group {group} already has a different {} with this name, so this one was not stored; {advice}",
            message.origin
        );
        Some(Error::new(ErrorKind::PayloadMismatch, text))
    }

    /// Reports a follow-up that differs from the one that another run has stored. That run may have been a repeat of
    /// this one, or the handler of another consumer group, and the record does not say which.
    fn report_differing_follow_up(&self) {
        static WARNED: Mutex<BTreeSet<ConsumerGroup>> = Mutex::new(BTreeSet::new());
        let PendingMessage { group, message, .. } = &self.pending;
        meter::id_conflict(group);
        let is_first = WARNED
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(group.clone());
        if is_first {
            tracing::warn!(
                code = "follow_up_differs",
                %group, message_id = %message.id, origin = message.origin,
                help = "No action is needed if its cause was only processed again. If consumer groups share this \
                        outbox and use the same name, the event is lost: give it its own name, and send it again. \
                        Logged once per outbox; each later message gets an `info` line with this code.",
                "skipped a follow-up message because another handler run has sent a different one with its name"
            );
        } else {
            // Nothing else identifies the message, and an operator may have to resend it.
            tracing::info!(
                code = "follow_up_differs",
                %group, message_id = %message.id, origin = message.origin,
                "skipped another follow-up message that differs from an earlier one with its name"
            );
        }
    }
}
