//! [`Candidate`]: a message that is being matched against routes.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::HashSet;

use inbox_core::reading::{CloudEvent, other_format, outline_of_headers, outline_of_json, unmarked};
use inbox_core::{Error, Message, Result};

use crate::json_field::{Field, Members};

/// A message being routed. Caches its parsed CloudEvent and JSON forms, so each is parsed at most once for all routes.
pub(super) struct Candidate<'m> {
    pub(super) message: &'m Message,
    event: OnceCell<Result<Option<CloudEvent<'m>>>>,
    json: OnceCell<Result<Members, String>>,
}

impl<'m> Candidate<'m> {
    pub(super) const fn new(message: &'m Message) -> Self {
        Self {
            message,
            event: OnceCell::new(),
            json: OnceCell::new(),
        }
    }

    pub(super) fn event(&self) -> Option<&CloudEvent<'m>> {
        let event = self.event.get_or_init(|| CloudEvent::of(self.message));
        event.as_ref().ok()?.as_ref()
    }

    /// For a CloudEvent, returns the message with the event's data as its payload. Returns other messages unchanged.
    pub(super) fn unwrapped(&self) -> Result<Cow<'m, Message>> {
        let unwrapped = self.event().map(CloudEvent::in_binary_mode);
        unwrapped
            .unwrap_or(Ok(Cow::Borrowed(self.message)))
            .map_err(Error::poison)
    }

    pub(super) fn field(&self, field: &Field) -> Option<String> {
        let json = self.json.get_or_init(|| Members::of_payload(&self.message.payload));
        field.value_in(json.as_ref().ok()?)
    }

    /// Fails if a route needed the message's CloudEvent type or a JSON field, and the message could not be parsed. The
    /// message may have been meant for that route, so we must not treat it as one that no route wants.
    pub(super) fn require_readable(&self) -> Result<()> {
        match (self.event.get(), self.json.get()) {
            (Some(Err(error)), _) => Err(Error::poison(error.clone())),
            (_, Some(Err(problem))) => Err(Error::poison(format!(
                "cannot read the field that chooses its route: {problem}"
            ))),
            _ => Ok(()),
        }
    }

    /// Describes the values that routes match on, for error messages: the subject, the CloudEvent type and
    /// `extra_facts`.
    pub(super) fn describe(&self, extra_facts: impl Iterator<Item = String>) -> String {
        let mut facts = vec![format!("the subject {:?}", self.message.subject)];
        let event_type = self.event().and_then(|event| event.attribute("type"));
        facts.extend(event_type.map(|event_type| format!("the CloudEvent type {event_type:?}")));
        let mut seen = HashSet::new();
        facts.extend(extra_facts.filter(|fact| seen.insert(fact.clone())));
        facts.join(" and ")
    }

    /// Summarizes the message's headers and payload structure, to show what a route could match on.
    pub(super) fn outline(&self) -> String {
        let payload = unmarked(&self.message.payload);
        let mut facts = vec![outline_of_headers(&self.message.headers)];
        facts.extend(other_format(&payload).or_else(|| outline_of_json(&payload)));
        facts.join("; ")
    }

    /// Describes the headers named `wanted`. Ignores case, because a case mismatch may be why no route matched.
    pub(super) fn describe_headers(&self, wanted: &str) -> Vec<String> {
        let headers = self.message.headers.iter();
        let named = headers.filter(|(name, _)| name.eq_ignore_ascii_case(wanted));
        named
            .map(|(name, value)| format!("the header {name} {:?}", String::from_utf8_lossy(value)))
            .collect()
    }

    pub(super) fn describe_field(&self, field: &Field) -> String {
        match self.field(field) {
            Some(value) => format!("{value:?} in the field {field}"),
            None => format!("no value in the field {field}"),
        }
    }
}
