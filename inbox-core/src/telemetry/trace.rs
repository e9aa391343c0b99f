//! [`Message::span`], and the trace that a message is part of.

use tracing::{Span, field};

use super::propagation::{self, Fields};
use crate::error::truncate::cut_text;
use crate::message::headers::{TRACEPARENT, TRACESTATE};
use crate::message::{ConsumerGroup, Headers, Message};
use crate::reading::CloudEvent;

impl Message {
    /// A span for everything that is logged about this run of the message.
    ///
    /// Its fields are `message_id` (as the producer wrote it), `group`, `subject`, `attempt`, `origin` and
    /// `traceparent`. With [`propagate_traces`](crate::propagate_traces) or the feature `opentelemetry`, the producer's
    /// span is its parent. A CloudEvent without the header `traceparent` continues the trace of its attribute with that
    /// name.
    pub fn span(&self, group: &ConsumerGroup) -> Span {
        let span = tracing::info_span!(
            "message",
            message_id = &*cut_text(&self.original_id),
            %group,
            subject = &*cut_text(&self.subject),
            attempt = self.attempt,
            origin = self.origin,
            traceparent = field::Empty,
        );
        if !span.is_disabled() {
            let trace = trace_of(self);
            if let Some(traceparent) = trace.get(TRACEPARENT) {
                span.record(TRACEPARENT, &*cut_text(traceparent));
                if let Some(propagation) = propagation::current() {
                    (propagation.adopt)(&span, &trace);
                }
            }
        }
        span
    }

    /// Adds the headers `traceparent` and `tracestate` to a message that is about to be sent, unless it has a
    /// `traceparent`.
    ///
    /// With [`propagate_traces`](crate::propagate_traces) or the feature `opentelemetry`, the current span becomes the
    /// message's parent. If there is none, the message gets the trace of `cause`, the message that led to it.
    pub fn continue_trace(&mut self, cause: Option<&Self>) {
        if let (None, Some(propagation)) = (text(&self.headers, TRACEPARENT), propagation::current()) {
            let mut injected = Fields::new();
            (propagation.inject)(&Span::current(), &mut injected);
            injected.retain(|_, value| !value.is_empty());
            add(&mut self.headers, &injected);
        }
        if let (None, Some(cause)) = (text(&self.headers, TRACEPARENT), cause) {
            add(&mut self.headers, &trace_of(cause));
        }
    }
}

/// Returns the trace of a message. The header wins, because it names the latest sender, whereas a CloudEvent's
/// attribute names the first.
fn trace_of(message: &Message) -> Fields {
    if text(&message.headers, TRACEPARENT).is_none() {
        if let Some(event) = CloudEvent::with_attribute(message, TRACEPARENT) {
            return fields(|name| event.attribute(name));
        }
    }
    fields(|name| text(&message.headers, name).map(Into::into))
}

fn fields(read: impl Fn(&str) -> Option<String>) -> Fields {
    let field = |name: &str| Some((name.to_owned(), read(name)?));
    [TRACEPARENT, TRACESTATE].into_iter().filter_map(field).collect()
}

/// Adds only the two headers of a trace. Any others would change the message's fingerprint from one attempt to the
/// next.
fn add(headers: &mut Headers, fields: &Fields) {
    for name in [TRACEPARENT, TRACESTATE] {
        // A broker would reject the whole message because of a malformed header.
        let is_valid = |value: &&String| value.len() <= 512 && !value.contains(char::is_control);
        if let Some(value) = fields.get(name).filter(is_valid) {
            headers.push(name, value.as_str());
        }
    }
}

/// The first value of a header that is text. The specification allows its name in any case.
fn text<'h>(headers: &'h Headers, name: &str) -> Option<&'h str> {
    let mut named = headers
        .iter()
        .filter(|(header_name, _)| header_name.eq_ignore_ascii_case(name));
    named.find_map(|(_, value)| std::str::from_utf8(value).ok())
}
