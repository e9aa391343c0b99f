//! English texts that are part of the stored format. **Never reword them.**
//!
//! A limit's row is named by a hash of its scope, and waiting messages are found by their reason. With other words, each version
//! in a deployment would have a limit of its own, and would not find the other's messages.
//!
//! The public ones are only for the crates of this project.

/// The scope of the consumer's own rate limit.
pub const CONSUMER_SCOPE: &str = "the consumer";

/// Version 0.1.4 gives this reason for all routes. A consumer that takes such a message finds out its route.
pub(crate) const FORMER_REASON: &str = "it waits for the rate limit of its route";

/// The error of a message without a route ends with this text and a number. The message's age would not
/// do, because it includes its delay, and the time before an operator has retried it.
pub(crate) const WAITS_FOR_ITS_TYPE: &str = "; it waits for a consumer that knows its type. Seconds so far: ";

/// How the reasons of all messages begin that wait for a cap or a limit.
pub const WAITS: &str = "it waits ";

/// The reason of a message that waits in the store for the run that a rate limit has planned for it.
pub(crate) const WAITS_FOR_ITS_TURN: &str = "it waits for its turn under a rate limit";

/// The error of a message begins with this text from its first interruption to its next failure.
pub(crate) const WAS_INTERRUPTED: &str = "an attempt was interrupted, perhaps by a crash. ";

/// The error of a message that the store has taken over because of its many deliveries.
pub(crate) const IS_SUSPECT: &str = "the broker has delivered it several times, so it may crash its process";

/// The error of a dead letter without an id has this text, since version 0.1.4.
pub(crate) const NO_LINK_TO_A_COPY: &str = "nothing links this message to a copy";

/// Before that version, its error had one of these texts.
pub(crate) const FORMER_MISSING_IDS: [&str; 5] = [
    "; configure the producer to set it to a unique id",
    "; configure the producer to set only one",
    "the message has no timestamp, so its position may repeat",
    "the message is not a CloudEvent: it has no header such as ce_id",
    "cannot derive the id of the message",
];

/// Or it had this text, if its id was blank. That proves nothing, because a handler's error can have it too.
pub(crate) const FORMER_BLANK_ID: &str = "; change the producer to set an id, or create one from fields";

/// The error of such a message has this text instead once a retry has stored another error.
pub(crate) const HAD_NO_ID: &str = "it was stored without an id. ";

/// The error of a message without an id has this text once a retry has found a record of its late id. Later retries run
/// it.
pub(crate) const MAY_BE_A_COPY: &str = "it may be a copy of a message that has a record. ";

/// How the origin of a named follow-up begins.
pub(crate) const FOLLOW_UP_ORIGIN: &str = "follow-up of ";

/// The stored name of a route.
pub(crate) struct RouteName(String);

impl RouteName {
    pub(crate) fn subject(pattern: &str) -> Self {
        Self(format!("{pattern:?}"))
    }

    pub(crate) fn header(name: &str, value: &str) -> Self {
        Self(format!("for the header {name:?} with {value:?}"))
    }

    pub(crate) fn field(name: &str, value: &str) -> Self {
        Self(format!("for the field {name:?} with {value:?}"))
    }

    pub(crate) fn cloud_event(event_type: &str) -> Self {
        Self(format!("for the CloudEvent {event_type:?}"))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the scope of the route's own rate limit.
    pub(crate) fn scope(&self) -> String {
        format!("the route {}", self.0)
    }

    /// Returns the reason of the messages that wait for the route's cap.
    pub(crate) fn cap_reason(&self) -> String {
        format!("it waits until fewer messages of the route {} are running", self.0)
    }
}

/// Returns the scope of a rate limit that several routes share.
pub(crate) fn shared_scope(name: &str) -> String {
    format!("the routes that share {name:?}")
}

/// Returns the reason of the messages that wait for a rate limit.
pub(crate) fn limit_reason(scope: &str) -> String {
    format!("it waits for the rate limit of {scope}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_those_of_the_released_versions() {
        let mails = RouteName::subject("mails.*");
        for (text, released) in [
            (CONSUMER_SCOPE, "the consumer"),
            (FORMER_REASON, "it waits for the rate limit of its route"),
            (
                WAITS_FOR_ITS_TYPE,
                "; it waits for a consumer that knows its type. Seconds so far: ",
            ),
            (WAITS_FOR_ITS_TURN, "it waits for its turn under a rate limit"),
            (WAS_INTERRUPTED, "an attempt was interrupted, perhaps by a crash. "),
            (
                IS_SUSPECT,
                "the broker has delivered it several times, so it may crash its process",
            ),
            (NO_LINK_TO_A_COPY, "nothing links this message to a copy"),
            (HAD_NO_ID, "it was stored without an id. "),
            (MAY_BE_A_COPY, "it may be a copy of a message that has a record. "),
            (FOLLOW_UP_ORIGIN, "follow-up of "),
            (&mails.scope(), r#"the route "mails.*""#),
            (
                &RouteName::header("Type", "Mail").scope(),
                r#"the route for the header "Type" with "Mail""#,
            ),
            (
                &RouteName::field("/a/b", "mail").scope(),
                r#"the route for the field "/a/b" with "mail""#,
            ),
            (
                &RouteName::cloud_event("mail").scope(),
                r#"the route for the CloudEvent "mail""#,
            ),
            (&shared_scope("carrier"), r#"the routes that share "carrier""#),
            (
                &limit_reason(CONSUMER_SCOPE),
                "it waits for the rate limit of the consumer",
            ),
            (
                &mails.cap_reason(),
                r#"it waits until fewer messages of the route "mails.*" are running"#,
            ),
        ] {
            assert_eq!(text, released);
        }
    }

    /// Rust does not promise to keep the output of `Debug`.
    #[test]
    fn special_characters_are_escaped_as_in_the_released_versions() {
        let name = RouteName::subject("ä'\"\\\n\0\u{7f}e\u{301}📦");
        assert_eq!(name.as_str(), r#""ä'\"\\\n\0\u{7f}e\u{301}📦""#);
    }
}
