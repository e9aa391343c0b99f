//! [`StoredError`]: parses and formats the state that the consumer keeps in a pending message's error text.

use std::time::Duration;

use inbox_core::store::internal::cut_error;

use super::names::{CONSUMER_SCOPE, limit_reason};

/// A message that waits for a rate limit or a concurrency limit has a *wait reason* in its error field, instead of an
/// error. Every wait reason starts with this prefix.
pub const WAITS: &str = "it waits ";

/// The text that version 0.1.4 stores on a message that waits for a route's rate limit, whichever route it is.
pub(crate) const LEGACY_WAIT_REASON: &str = "it waits for the rate limit of its route";

/// The text stored on a throttled message once a rate limit has reserved a start time for it.
pub(crate) const WAITS_FOR_RESERVED_RUN: &str = "it waits for its turn under a rate limit";

/// Appended to the error of a message that no route matches, followed by the number of seconds that the message has
/// waited for a consumer with a matching route.
///
/// The message's age would overstate that wait, because it includes any initial delay and any time before an operator
/// retried the message.
const UNKNOWN_TYPE_SUFFIX: &str = "; it waits for a consumer that knows its type. Seconds so far: ";

const WAS_INTERRUPTED: &str = "an attempt was interrupted, perhaps by a crash. ";
const IS_SUSPECT: &str = "the broker has delivered it several times, so it may crash its process";

/// Since version 0.1.4, a message that arrives without an id fails with an error that contains this text. We search for
/// the text to recognize such a message later.
const MISSING_ID_ERROR: &str = "nothing links this message to a copy";

/// What versions before 0.1.4 stored for a missing id.
const LEGACY_MISSING_ID_ERRORS: [&str; 5] = [
    "; configure the producer to set it to a unique id",
    "; configure the producer to set only one",
    "the message has no timestamp, so its position may repeat",
    "the message is not a CloudEvent: it has no header such as ce_id",
    "cannot derive the id of the message",
];

/// What versions before 0.1.4 stored for a blank id.
const LEGACY_BLANK_ID_ERROR: &str = "; change the producer to set an id, or create one from fields";

/// A prefix in a stored message's error text, which records that the message arrived without an id. Code that replaces
/// the error text must keep the prefix, or a retry would not check the message for duplicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdMarker {
    /// The message's real id is still unknown. A retry tries again to derive the id, because the consumer's id
    /// configuration may have been fixed, and then deduplicates by that id.
    Missing,
    /// A retry derived an id for the message, but found that id already recorded, so it dead-lettered the message as a
    /// likely duplicate. If an operator retries the message again, it runs anyway.
    LikelyDuplicate,
}

impl IdMarker {
    pub(crate) const ALL: [Self; 2] = [Self::Missing, Self::LikelyDuplicate];

    const fn text(self) -> &'static str {
        match self {
            Self::Missing => "it was stored without an id. ",
            Self::LikelyDuplicate => "it may be a copy of a message that has a record. ",
        }
    }
}

/// A view of a pending message's error text. The text has up to three parts, in this order:
///
/// 1. A marker which says that an attempt was interrupted, perhaps by a crash.
/// 2. An [`IdMarker`], which says that the message arrived without an id.
/// 3. The last failure, or the reason why the message waits.
///
/// A failure can quote an earlier error text, so we also recognize an `IdMarker` in the middle of the text.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoredError<'a>(&'a str);

/// Parsing.
impl<'a> StoredError<'a> {
    pub(crate) const fn new(text: &'a str) -> Self {
        Self(text)
    }

    /// Returns whether an attempt was interrupted since the message last failed.
    pub(crate) fn was_interrupted(self) -> bool {
        self.0.starts_with(WAS_INTERRUPTED)
    }

    pub(crate) fn without_interruption(self) -> &'a str {
        self.0.trim_start_matches(WAS_INTERRUPTED)
    }

    /// Returns whether the message was moved to the store because the broker had redelivered it many times, which
    /// suggests that it crashes its consumer.
    pub(crate) fn is_suspect(self) -> bool {
        self.0 == IS_SUSPECT
    }

    pub(crate) fn id_marker(self) -> Option<IdMarker> {
        if self.0.contains(IdMarker::LikelyDuplicate.text()) {
            return Some(IdMarker::LikelyDuplicate);
        }
        let mut texts = [MISSING_ID_ERROR, IdMarker::Missing.text()]
            .into_iter()
            .chain(LEGACY_MISSING_ID_ERRORS);
        texts.any(|text| self.0.contains(text)).then_some(IdMarker::Missing)
    }

    /// Returns whether this looks like the error that versions before 0.1.4 stored for a message with a blank id. This
    /// is only a hint, because a handler's own error can contain the same text.
    pub(crate) fn suggests_blank_id(self) -> bool {
        self.0.contains(LEGACY_BLANK_ID_ERROR)
    }

    /// Returns the wait reason, if the message waits for a rate limit or a concurrency limit.
    pub(crate) fn wait_reason(self) -> Option<&'a str> {
        let unmarked = IdMarker::ALL
            .iter()
            .find_map(|marker| self.0.strip_prefix(marker.text()));
        let detail = unmarked.unwrap_or(self.0);
        detail.starts_with(WAITS).then_some(detail)
    }

    pub(crate) fn waits_for(self, reason: &str) -> bool {
        self.wait_reason() == Some(reason)
    }

    /// Returns how long the message has waited for a consumer that knows its type.
    pub(crate) fn time_without_route(self) -> Option<Duration> {
        let (_, seconds) = self.0.rsplit_once(UNKNOWN_TYPE_SUFFIX)?;
        seconds.parse().ok().map(Duration::from_secs)
    }

    /// Returns whether a message could have received this text without ever failing or matching a route.
    ///
    /// The caller uses this for a stored message that matches no route. Any other text suggests that the message once
    /// had a route, which has since been removed.
    pub(crate) fn is_routine(self) -> bool {
        let text = self.without_interruption();
        matches!(text, "" | IS_SUSPECT | WAITS_FOR_RESERVED_RUN) || text == limit_reason(CONSUMER_SCOPE)
    }
}

/// Formatting.
impl StoredError<'_> {
    pub(crate) fn with_interruption(self) -> String {
        cut_error(&format!("{WAS_INTERRUPTED}{}", self.0)).into_owned()
    }

    pub(crate) fn suspect() -> String {
        IS_SUSPECT.into()
    }

    /// Returns the advice to append to the error for a message that arrives without an id. [`Self::id_marker`] later
    /// recognizes such a message by this text.
    pub(crate) fn missing_id_advice() -> String {
        format!("{MISSING_ID_ERROR}, so retry it only if no copy has run or will run")
    }

    pub(crate) fn marked(marker: IdMarker, detail: &str) -> String {
        cut_error(&format!("{}{detail}", marker.text())).into_owned()
    }

    pub(crate) fn without_route(problem: &str, waited: Duration) -> String {
        format!("{problem}{UNKNOWN_TYPE_SUFFIX}{}", waited.as_secs())
    }
}

/// Returns whether a pending message with this error waits for a rate limit or a concurrency limit.
#[must_use]
pub fn waits_for_a_limit(error: &str) -> bool {
    StoredError::new(error).wait_reason().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_those_of_the_released_versions() {
        for (text, released) in [
            (LEGACY_WAIT_REASON, "it waits for the rate limit of its route"),
            (WAITS_FOR_RESERVED_RUN, "it waits for its turn under a rate limit"),
            (
                &StoredError::without_route("no route", Duration::from_secs(7)),
                "no route; it waits for a consumer that knows its type. Seconds so far: 7",
            ),
            (
                &StoredError::new("500").with_interruption(),
                "an attempt was interrupted, perhaps by a crash. 500",
            ),
            (
                &StoredError::suspect(),
                "the broker has delivered it several times, so it may crash its process",
            ),
            (
                &StoredError::missing_id_advice(),
                "nothing links this message to a copy, so retry it only if no copy has run or will run",
            ),
            (
                &StoredError::marked(IdMarker::Missing, "500"),
                "it was stored without an id. 500",
            ),
            (
                &StoredError::marked(IdMarker::LikelyDuplicate, "500"),
                "it may be a copy of a message that has a record. 500",
            ),
        ] {
            assert_eq!(text, released);
        }
    }

    #[test]
    fn markers_survive_each_other_and_truncation() {
        for marker in IdMarker::ALL {
            let marked = StoredError::marked(marker, &"long ".repeat(10_000));
            let interrupted = StoredError::new(&marked).with_interruption();
            assert!(StoredError::new(&interrupted).was_interrupted());
            assert_eq!(StoredError::new(&interrupted).id_marker(), Some(marker));
        }
    }
}
