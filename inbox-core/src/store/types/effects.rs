//! Writes and detects the marker in a stored error that means the message's effects may already be committed.

use super::{PendingMessage, PendingState};
use crate::error::{Error, markers};

impl Error {
    /// Returns the text to store as the [error of a pending message](PendingMessage::error), at most 4,096 bytes long.
    ///
    /// The text consists of the [`details`](Self::details), followed by a marker if the message's effects [may already
    /// be stored](Self::may_have_effects).
    pub fn stored_text(&self) -> String {
        if self.may_have_effects() {
            return self.truncate(format!("{}; {}", self.full_details(), markers::CHECK_EFFECTS));
        }
        self.details()
    }
}

impl PendingMessage {
    /// The marker in a stored error that means the message's effects [may already be stored](Self::may_have_effects).
    #[doc(hidden)]
    pub const CHECK_EFFECTS: &'static str = markers::CHECK_EFFECTS;

    /// Returns whether retrying this dead or discarded message could repeat an effect.
    ///
    /// That is the case if its handler ended the transaction itself, if Redis ran only some of its commands, if it may
    /// be a duplicate of another dead letter, or if a migration found that a later delivery was processed.
    pub fn may_have_effects(&self) -> bool {
        matches!(self.state, PendingState::Dead | PendingState::Discarded) && Self::mentions_effects(&self.error)
    }

    pub(crate) fn mentions_effects(error: &str) -> bool {
        markers::EFFECT_MARKERS.into_iter().any(|marker| error.contains(marker))
    }
}
