//! [`Message::span`], and trace context propagation through message headers.

use tracing::{Span, field};

use super::propagation::{self, Fields};
use crate::error::truncate::cut_text;
use crate::message::headers::{TRACEPARENT, TRACESTATE};
use crate::message::{ConsumerGroup, Headers, Message};
use crate::reading::CloudEvent;

impl Message {
    /// Creates a span for everything that is logged about this attempt to process the message.
    ///
    /// Its fields are `message_id` (as the producer wrote it), `group`, `subject`, `attempt`, `origin` and
    /// `traceparent`. With [`propagate_traces`](crate::propagate_traces) or the `opentelemetry` feature, the producer's
    /// span becomes its parent. For a CloudEvent without a `traceparent` header, the event's `traceparent` attribute is
    /// used instead.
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

    /// Adds the `traceparent` and `tracestate` headers to an outgoing message, unless it already has a `traceparent`.
    ///
    /// With [`propagate_traces`](crate::propagate_traces) or the `opentelemetry` feature, the current span becomes the
    /// message's parent. Otherwise, or if there is no current span, the message inherits the trace context of `cause`,
    /// the message that led to it.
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

/// Returns a message's trace context. The `traceparent` header takes precedence over the CloudEvent attribute, because
/// the header identifies the most recent sender and the attribute only the original one.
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

/// Copies only `traceparent` and `tracestate` from `fields` into `headers`.
///
/// When an id is enqueued twice, we compare the two messages, ignoring the trace headers. Any other injected header
/// could differ between the two calls, and make a retry look like a different message.
fn add(headers: &mut Headers, fields: &Fields) {
    for name in [TRACEPARENT, TRACESTATE] {
        // Skip a malformed value, because a broker would reject the whole message.
        let is_valid = |value: &&String| value.len() <= 512 && !value.contains(char::is_control);
        if let Some(value) = fields.get(name).filter(is_valid) {
            headers.push(name, value.as_str());
        }
    }
}

/// Returns the first UTF-8 value of the header `name`. The name is matched case-insensitively, as the W3C Trace Context
/// specification requires.
fn text<'h>(headers: &'h Headers, name: &str) -> Option<&'h str> {
    let mut named = headers
        .iter()
        .filter(|(header_name, _)| header_name.eq_ignore_ascii_case(name));
    named.find_map(|(_, value)| std::str::from_utf8(value).ok())
}
