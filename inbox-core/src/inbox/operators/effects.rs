//! Whether a pending message may have effects. Stores keep only the text of its error, so the texts here are part of the
//! stored format.

use crate::{Error, PendingMessage, PendingState};

/// What the rows of earlier versions have instead of the marker. No new text needs to be added here.
const EARLIER_SIGNS: [&str; 5] = [
    "do not retry, because a later delivery was processed",
    "; the other commands ran",
    "the handler ended the transaction with its own COMMIT",
    "only some of the handler's changes may be stored",
    "the transaction has already ended, because the handler ran COMMIT",
];

impl Error {
    /// Returns the text to store as the [error of a pending message](PendingMessage::error): the
    /// [`details`](Self::details), and a marker if the message [may have effects](Self::may_have_effects).
    pub fn stored_text(&self) -> String {
        let details = self.details();
        if self.may_have_effects() {
            return format!("{details}; {}", PendingMessage::CHECK_EFFECTS);
        }
        details
    }
}

impl PendingMessage {
    /// The marker in the error of a message that [may have effects](Self::may_have_effects).
    #[doc(hidden)]
    pub const CHECK_EFFECTS: &'static str = "effects of this message may be stored, so check them before you retry it";

    /// Returns whether a retry of this dead or discarded message could repeat an effect: its handler has ended the
    /// transaction by itself, Redis has run only some of its commands, it may be a copy of another dead letter, or a
    /// migration has found that a later delivery was processed.
    pub fn may_have_effects(&self) -> bool {
        matches!(self.state, PendingState::Dead | PendingState::Discarded) && Self::tells_of_effects(&self.error)
    }

    pub(crate) fn tells_of_effects(error: &str) -> bool {
        let has = |sign: &str| error.contains(sign);
        has(Self::CHECK_EFFECTS) || EARLIER_SIGNS.into_iter().any(has)
    }
}
