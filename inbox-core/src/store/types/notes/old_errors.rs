//! Migrates the facts that schemas 1 to 3 kept as sentences in the error text. **Never reword these sentences.**
//!
//! We migrate a message when we read it, instead of in `setup`, so that no store has to rewrite its rows.

use super::{IdNote, Notes, StartMark};
use crate::error::markers::{CHECK_EFFECTS, POISON};
use crate::store::types::PendingState;

const EFFECTS: [&str; 6] = [
    CHECK_EFFECTS,
    "do not retry, because a later delivery was processed",
    "; the other commands ran",
    "the handler ended the transaction with its own COMMIT",
    "only some of the handler's changes may be stored",
    "the transaction has already ended, because the handler ran COMMIT",
];

const MISSING_ID: [&str; 7] = [
    "it was stored without an id. ",
    "nothing links this message to a copy",
    "; configure the producer to set it to a unique id",
    "; configure the producer to set only one",
    "the message has no timestamp, so its position may repeat",
    "the message is not a CloudEvent: it has no header such as ce_id",
    "cannot derive the id of the message",
];
const LIKELY_DUPLICATE: &str = "it may be a copy of a message that has a record. ";
const BLANK_ID: &str = "; change the producer to set an id, or create one from fields";

const INTERRUPTED: &str = "an attempt was interrupted, perhaps by a crash. ";
const SUSPECT: &str = "the broker has delivered it several times, so it may crash its process";

/// Returns the notes of a message that has none. An error can quote an earlier one, so most sentences count anywhere in
/// the text.
pub(super) fn read(error: &str, state: PendingState) -> Notes {
    if error.is_empty() {
        return Notes::default();
    }
    let mentions = |sentences: &[&str]| sentences.iter().any(|sentence| error.contains(sentence));
    let id = if mentions(&[LIKELY_DUPLICATE]) {
        Some(IdNote::LikelyDuplicate)
    } else if mentions(&MISSING_ID) {
        Some(IdNote::Missing)
    } else {
        mentions(&[BLANK_ID]).then_some(IdNote::MaybeBlank)
    };
    // Those versions counted an attempt at each dequeue, so a running message may never have started.
    let is_suspect = error == SUSPECT && state == PendingState::Running;
    let mark = match error {
        _ if is_suspect => Some(StartMark::Started),
        _ => error.starts_with(INTERRUPTED).then_some(StartMark::Watched),
    };
    Notes {
        poison: mentions(&[POISON]),
        effects: mentions(&EFFECTS),
        id,
        mark,
        ..Notes::default()
    }
}
