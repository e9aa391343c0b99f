//! Phrases that tell an operator whether a retry is useful and safe. Messages without
//! [notes](crate::PendingMessage::notes) are classified by them, so they must not change.

/// The prefix of an [`Error::poison`](crate::Error::poison) message.
pub(crate) const POISON: &str = "the message can never be processed";

/// Added to the stored error of a failed message whose effects may have been committed anyway.
pub(crate) const CHECK_EFFECTS: &str = "effects of this message may be stored, so check them before you retry it";
