//! Writes into a stored error that its message may have effects, and reads that again.

use super::{PendingMessage, PendingState};
use crate::error::{Error, markers};

impl Error {
    /// Returns the text to store as the [error of a pending message](PendingMessage::error): the
    /// [`details`](Self::details), and a marker if the message [may have effects](Self::may_have_effects). It has at
    /// most 4,096 bytes.
    pub fn stored_text(&self) -> String {
        if self.may_have_effects() {
            return self.truncate(format!("{}; {}", self.full_details(), markers::CHECK_EFFECTS));
        }
        self.details()
    }
}

impl PendingMessage {
    /// The marker in the error of a message that [may have effects](Self::may_have_effects).
    #[doc(hidden)]
    pub const CHECK_EFFECTS: &'static str = markers::CHECK_EFFECTS;

    /// Returns whether a retry of this dead or discarded message could repeat an effect: its handler has ended the
    /// transaction by itself, Redis has run only some of its commands, it may be a copy of another dead letter, or a
    /// migration has found that a later delivery was processed.
    pub fn may_have_effects(&self) -> bool {
        matches!(self.state, PendingState::Dead | PendingState::Discarded) && Self::mentions_effects(&self.error)
    }

    pub(crate) fn mentions_effects(error: &str) -> bool {
        markers::EFFECT_MARKERS.into_iter().any(|marker| error.contains(marker))
    }
}
