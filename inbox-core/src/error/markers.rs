//! Marker strings that we search for in stored errors. Stores persist only an error's text, so these strings are part
//! of the stored format and must not change.

/// The prefix of an [`Error::poison`](crate::Error::poison) message.
pub(crate) const POISON: &str = "the message can never be processed";

/// Added to the stored error of a failed message whose effects may have been committed anyway.
pub(crate) const CHECK_EFFECTS: &str = "effects of this message may be stored, so check them before you retry it";

/// All strings that mark a stored error as "effects may have been committed": [`CHECK_EFFECTS`], plus the wordings that
/// old data, migrations and some of the stores' errors have instead. New errors use `CHECK_EFFECTS`, so this list does
/// not need to grow.
pub(crate) const EFFECT_MARKERS: [&str; 6] = [
    CHECK_EFFECTS,
    "do not retry, because a later delivery was processed",
    "; the other commands ran",
    "the handler ended the transaction with its own COMMIT",
    "only some of the handler's changes may be stored",
    "the transaction has already ended, because the handler ran COMMIT",
];
