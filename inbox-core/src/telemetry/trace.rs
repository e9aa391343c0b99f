//! [`Message::span`], and trace context propagation through message headers.

use tracing::{Span, field};

use super::propagation::{self, Fields};
use crate::error::truncate::cut_text;
use crate::message::headers::{TRACEPARENT, TRACESTATE};
use crate::message::{ConsumerGroup, Headers, Message};
use crate::reading::CloudEvent;

/// The maximum length of a trace header that we write, in bytes. W3C Trace Context asks for at least this much.
const MAX_BYTES: usize = 512;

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
    fields(|name| match name {
        TRACESTATE => combined_state(&message.headers),
        _ => text(&message.headers, name).map(Into::into),
    })
}

/// Joins all `tracestate` headers in order, because a sender may split the list over several.
fn combined_state(headers: &Headers) -> Option<String> {
    let parts = texts(headers, TRACESTATE).map(str::trim);
    let parts: Vec<&str> = parts.filter(|part| !part.is_empty()).collect();
    (!parts.is_empty()).then(|| parts.join(","))
}

/// Drops the last entries of a `tracestate` until it fits in [`MAX_BYTES`]. Those are the oldest.
fn truncated(state: &str) -> Option<&str> {
    match state.as_bytes().get(..=MAX_BYTES) {
        Some(start) => state.get(..start.iter().rposition(|byte| *byte == b',')?),
        None => Some(state),
    }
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
    let parent = fields.get(TRACEPARENT).map(String::as_str);
    let state = fields.get(TRACESTATE).and_then(|state| truncated(state));
    for (name, value) in [(TRACEPARENT, parent), (TRACESTATE, state)] {
        // Skip a malformed value, because a broker would reject the whole message.
        let is_valid = |value: &&str| value.len() <= MAX_BYTES && !value.contains(char::is_control);
        if let Some(value) = value.filter(is_valid) {
            headers.push(name, value);
        }
    }
}

fn text<'h>(headers: &'h Headers, name: &'h str) -> Option<&'h str> {
    texts(headers, name).next()
}

/// Returns the UTF-8 values of the header `name`. The name is matched case-insensitively, as the W3C Trace Context
/// specification requires.
fn texts<'h>(headers: &'h Headers, name: &'h str) -> impl Iterator<Item = &'h str> {
    let named = headers
        .iter()
        .filter(move |(other, _)| other.eq_ignore_ascii_case(name));
    named.filter_map(|(_, value)| std::str::from_utf8(value).ok())
}
