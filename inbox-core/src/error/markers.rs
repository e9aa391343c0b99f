//! The texts that are looked for in a stored error. Stores keep only its text, so these are part of the stored format.

/// The beginning of an [`Error::poison`](crate::Error::poison).
pub(crate) const POISON: &str = "the message can never be processed";

/// The marker of a message that may have effects.
pub(crate) const CHECK_EFFECTS: &str = "effects of this message may be stored, so check them before you retry it";

/// That marker, and what the rows of earlier versions have instead. No new text needs to be added here.
pub(crate) const EFFECT_MARKERS: [&str; 6] = [
    CHECK_EFFECTS,
    "do not retry, because a later delivery was processed",
    "; the other commands ran",
    "the handler ended the transaction with its own COMMIT",
    "only some of the handler's changes may be stored",
    "the transaction has already ended, because the handler ran COMMIT",
];
