//! [`LateId`]: the id that the current id source derives for a message that was stored without an id.
//!
//! A retry claims the late id too, so that only one of several duplicates runs. An existing record for that id does not
//! prove that the effect happened, because a batch also commits the claims of a redelivery that it skips. A likely
//! duplicate therefore stays a dead letter, and runs only if an operator retries it once more.

use inbox_core::store::internal::cut_text;
use inbox_core::{Delivery, Error, Message, PendingMessage};

use crate::broker::Fetched;
use crate::broker::publisher::looks_enqueued;
use crate::engine::options::Comparison;
use crate::stored_texts::{IdMarker, StoredError};

pub(crate) struct LateId {
    /// The ids to claim. During a switch to ordered ids, there are two: the ordered and the unordered form.
    pub(crate) deliveries: Vec<Delivery>,
    /// The id as the producer wrote it.
    text: String,
}

impl LateId {
    /// Builds the claims with the usual payload fingerprint, so that later messages can detect a reused id.
    pub(crate) fn new(Fetched { message, aliases, .. }: Fetched<()>, comparison: Comparison) -> Self {
        let ids = [message.id].into_iter().chain(aliases.alternate_id);
        Self {
            deliveries: ids.map(|id| comparison.delivery(id, &message.payload)).collect(),
            text: message.original_id,
        }
    }

    /// Returns the dead letter's error for a message whose late id already has a record.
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

/// Returns whether a message from the broker was stored because it had no id.
///
/// We have to check the stored error. A hashed id alone is not enough, because ids derived from a log position or a
/// function are hashes too. A message with such an id may come from another stream of the group, in which case claiming
/// a late id for it would cause an unrelated message to be skipped.
pub(crate) fn lacks_id(pending: &PendingMessage) -> bool {
    StoredError::new(&pending.error).id_marker().is_some() && has_hashed_id(&pending.message)
}

/// Returns whether the stored error suggests that the message arrived with a blank id. This is a heuristic, so use it
/// only for warnings.
pub(crate) fn may_have_had_blank_id(pending: &PendingMessage) -> bool {
    StoredError::new(&pending.error).suggests_blank_id() && has_hashed_id(&pending.message)
}

/// Returns whether a message came from a broker and has a hashed id (UUIDv5) with no original id text.
fn has_hashed_id(message: &Message) -> bool {
    !looks_enqueued(message)
        && message.id.as_uuid().get_version_num() == 5
        && message.original_id == message.id.to_string()
}

/// Returns whether an operator retried the message even though its dead letter flagged it as a likely duplicate.
pub(crate) fn is_accepted_duplicate(pending: &PendingMessage) -> bool {
    StoredError::new(&pending.error).id_marker() == Some(IdMarker::LikelyDuplicate)
}

/// Returns the missing-id or likely-duplicate marker that must be carried over whenever the message's stored error is
/// replaced.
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
