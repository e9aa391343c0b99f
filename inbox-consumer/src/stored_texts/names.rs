//! The stored names of routes and rate limits.

/// The name that identifies the consumer-wide rate limit in the store. Such a name is called the limit's *scope*.
pub const CONSUMER_SCOPE: &str = "the consumer";

/// The prefix of `Message::origin` for messages created by `Outbox::follow_up_as`.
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

    /// Returns the name that identifies the route's own rate limit in the store.
    pub(crate) fn scope(&self) -> String {
        format!("the route {}", self.0)
    }
}

/// Returns the name under which the store identifies a rate limit that several routes share.
pub(crate) fn shared_scope(name: &str) -> String {
    format!("the routes that share {name:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_those_of_the_released_versions() {
        let mails = RouteName::subject("mails.*");
        for (text, released) in [
            (CONSUMER_SCOPE, "the consumer"),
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
        ] {
            assert_eq!(text, released);
        }
    }

    /// Route names are escaped with `Debug`, whose output Rust does not guarantee to keep stable.
    #[test]
    fn special_characters_are_escaped_as_in_the_released_versions() {
        let name = RouteName::subject("ä'\"\\\n\0\u{7f}e\u{301}📦");
        assert_eq!(name.as_str(), r#""ä'\"\\\n\0\u{7f}e\u{301}📦""#);
    }
}
