//! [`LateId`]: the id that today's source finds for a message which was stored without one.
//!
//! A retry claims it too, so that only one of several copies runs. But its record does not prove an effect: a batch
//! also commits the claims of a redelivery that it skips. So a likely copy stays a dead letter, and an operator's
//! further retry runs it.

use inbox_core::store::internal::cut_text;
use inbox_core::{Delivery, Error, Message, PendingMessage};

use crate::broker::Fetched;
use crate::broker::publisher::looks_enqueued;
use crate::engine::options::Comparison;
use crate::stored_texts::{IdMarker, StoredError};

pub(crate) struct LateId {
    /// During a switch to ordered ids, it has two forms.
    pub(crate) deliveries: Vec<Delivery>,
    /// As the producer wrote it.
    text: String,
}

impl LateId {
    /// The record gets the usual fingerprint, by which later messages notice a reused id.
    pub(crate) fn new(Fetched { message, aliases, .. }: Fetched<()>, comparison: Comparison) -> Self {
        let ids = [message.id].into_iter().chain(aliases.alternate_id);
        Self {
            deliveries: ids.map(|id| comparison.delivery(id, &message.payload)).collect(),
            text: message.original_id,
        }
    }

    /// Returns the error of the dead letter if this id has a record.
    pub(crate) fn likely_duplicate_error(&self, has_run_step: bool) -> Error {
        let step = if has_run_step {
            ". Its step has already run, and would run again"
        } else {
            ""
        };
        let advice = format!(
            "Today's source gives both the id {:?}; discard this one if the effect of that event exists \
             or a message with that id is pending, and otherwise retry it again, which runs it{step}. If several dead \
             letters are that event, retry only one",
            cut_text(&self.text)
        );
        Error::poison(StoredError::marked(IdMarker::LikelyDuplicate, &advice))
    }
}

/// Returns whether a broker's message was stored because it had no id.
///
/// Only its error shows that, because ids from a position or a function are hashes too. Such a message may be from
/// another stream of the group, and its late id would then be that of an unrelated message, which would be skipped.
pub(crate) fn lacks_id(pending: &PendingMessage) -> bool {
    StoredError::new(&pending.error).id_marker().is_some() && has_hashed_id(&pending.message)
}

/// This is a guess, so it may only cause a warning.
pub(crate) fn may_have_had_blank_id(pending: &PendingMessage) -> bool {
    StoredError::new(&pending.error).suggests_blank_id() && has_hashed_id(&pending.message)
}

/// Returns whether a message is from a broker, and its id a hash without a text.
fn has_hashed_id(message: &Message) -> bool {
    !looks_enqueued(message)
        && message.id.as_uuid().get_version_num() == 5
        && message.original_id == message.id.to_string()
}

/// Returns whether an operator has retried a message although its dead letter has called it a likely copy.
pub(crate) fn is_accepted_duplicate(pending: &PendingMessage) -> bool {
    StoredError::new(&pending.error).id_marker() == Some(IdMarker::LikelyDuplicate)
}

/// Returns the marker that the message's next error or wait reason must keep.
pub(crate) fn id_marker_to_keep(pending: &PendingMessage) -> Option<IdMarker> {
    if is_accepted_duplicate(pending) {
        Some(IdMarker::LikelyDuplicate)
    } else {
        lacks_id(pending).then_some(IdMarker::Missing)
    }
}

/// Returns the text to store for `error`, with the message's id marker if it has one.
pub(crate) fn error_to_store(pending: &PendingMessage, error: &Error) -> String {
    let text = error.stored_text();
    match (id_marker_to_keep(pending), StoredError::new(&text).id_marker()) {
        (None, _) | (Some(IdMarker::Missing), Some(IdMarker::LikelyDuplicate)) => text,
        (Some(marker), _) => StoredError::marked(marker, &text),
    }
}
