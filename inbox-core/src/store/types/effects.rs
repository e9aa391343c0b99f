//! Tracks whether a failed message may have committed some of its effects, in which case a retry could repeat them.
//!
//! Stores persist only an error's text, so we append a fixed warning to that text, and search for the warning later.

use super::{PendingMessage, PendingState};
use crate::error::{Error, markers};

impl Error {
    /// Returns the text to store as the [error of a pending message](PendingMessage::error), at most 4,096 bytes long.
    ///
    /// The text consists of the [`details`](Self::details). If the message's effects [may have been
    /// committed](Self::may_have_effects) despite the error, a fixed warning follows, which tells operators to check
    /// the effects before they retry the message.
    pub fn stored_text(&self) -> String {
        if self.may_have_effects() {
            return self.truncate(format!("{}; {}", self.full_details(), markers::CHECK_EFFECTS));
        }
        self.details()
    }
}

impl PendingMessage {
    /// The warning that is appended to a failed message's error text if its effects [may have been
    /// committed](Self::may_have_effects) despite the failure.
    #[doc(hidden)]
    pub const CHECK_EFFECTS: &'static str = markers::CHECK_EFFECTS;

    /// Returns whether retrying this dead or discarded message could repeat an effect.
    ///
    /// The effect may already exist, or be applied by another message, in these cases:
    ///
    /// - The handler ended the transaction itself, for example by running `COMMIT`.
    /// - Redis, which has no rollback, ran only some of the transaction's commands.
    /// - The message may be a duplicate of another dead letter, so retrying both could apply the effect twice.
    /// - A schema migration found that a later delivery of the message had been processed.
    pub fn may_have_effects(&self) -> bool {
        matches!(self.state, PendingState::Dead | PendingState::Discarded) && Self::mentions_effects(&self.error)
    }

    pub(crate) fn mentions_effects(error: &str) -> bool {
        markers::EFFECT_MARKERS.into_iter().any(|marker| error.contains(marker))
    }
}
