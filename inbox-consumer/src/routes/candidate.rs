//! [`Candidate`]: a message for which a route is being chosen.

use std::borrow::Cow;
use std::cell::OnceCell;

use inbox_core::reading::CloudEvent;
use inbox_core::{Error, Message, Result};

/// A message that is read as a CloudEvent at most once, however many routes look at it.
pub(super) struct Candidate<'m> {
    pub(super) message: &'m Message,
    event: OnceCell<Result<Option<CloudEvent<'m>>>>,
}

impl<'m> Candidate<'m> {
    pub(super) const fn new(message: &'m Message) -> Self {
        Self {
            message,
            event: OnceCell::new(),
        }
    }

    pub(super) fn event(&self) -> Option<&CloudEvent<'m>> {
        let event = self.event.get_or_init(|| CloudEvent::of(self.message));
        event.as_ref().ok()?.as_ref()
    }

    /// Returns the message with an event's data as its payload. Any other message stays as it is.
    pub(super) fn unwrapped(&self) -> Result<Cow<'m, Message>> {
        let unwrapped = self.event().map(CloudEvent::in_binary_mode);
        unwrapped
            .unwrap_or(Ok(Cow::Borrowed(self.message)))
            .map_err(Error::poison)
    }

    /// Fails if a route has asked for the type of an event, which could not be read. That route may be the right one.
    pub(super) fn require_readable(&self) -> Result<()> {
        match self.event.get() {
            Some(Err(error)) => Err(Error::poison(error.clone())),
            _ => Ok(()),
        }
    }

    /// Names all by which a route could match: the subject, the type of an event, and these headers.
    pub(super) fn describe<'h>(&self, headers: impl Iterator<Item = &'h str>) -> String {
        let mut facts = vec![format!("the subject {:?}", self.message.subject)];
        let event_type = self.event().and_then(|event| event.attribute("type"));
        facts.extend(event_type.map(|event_type| format!("the CloudEvent type {event_type:?}")));
        for wanted in headers {
            // Also in another case, which may be why no route matches.
            for (name, value) in self.message.headers.iter() {
                if name.eq_ignore_ascii_case(wanted) {
                    let fact = format!("the header {name} {:?}", String::from_utf8_lossy(value));
                    if !facts.contains(&fact) {
                        facts.push(fact);
                    }
                }
            }
        }
        facts.join(" and ")
    }
}
