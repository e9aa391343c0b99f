//! [`Message::span`], and the trace that a message is part of.

use tracing::{Span, field};

use crate::{ConsumerGroup, Headers, Message};

/// The header that says which trace a message is part of: <https://www.w3.org/TR/trace-context/>.
const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";

pub(crate) fn is_trace_header(name: &str) -> bool {
    name.eq_ignore_ascii_case(TRACEPARENT) || name.eq_ignore_ascii_case(TRACESTATE)
}

impl Message {
    /// A span for everything that is logged about this run of the message.
    ///
    /// Its fields are `message_id` (as the producer wrote it), `group`, `subject`, `attempt`, `origin` and
    /// `traceparent`. With the feature `opentelemetry`, the producer's span is its parent.
    pub fn span(&self, group: &ConsumerGroup) -> Span {
        let span = tracing::info_span!(
            "message",
            message_id = self.original_id,
            %group,
            subject = self.subject,
            attempt = self.attempt,
            origin = self.origin,
            traceparent = field::Empty,
        );
        if !span.is_disabled() {
            if let Some(traceparent) = text(&self.headers, TRACEPARENT) {
                span.record(TRACEPARENT, traceparent);
                #[cfg(feature = "opentelemetry")]
                otel::adopt(&span, &self.headers);
            }
        }
        span
    }

    /// Adds the headers `traceparent` and `tracestate` to a message that is about to be sent, unless it has a
    /// `traceparent`.
    ///
    /// With the feature `opentelemetry`, the current span becomes the message's parent. If there is none, the message
    /// gets the headers of `cause`, the message that led to it.
    pub fn continue_trace(&mut self, cause: Option<&Self>) {
        let headers = &mut self.headers;
        #[cfg(feature = "opentelemetry")]
        if text(headers, TRACEPARENT).is_none() {
            otel::inject(headers);
        }
        if let (None, Some(cause)) = (text(headers, TRACEPARENT), cause) {
            for name in [TRACEPARENT, TRACESTATE] {
                // A broker would reject the whole message because of a malformed header.
                let is_valid = |value: &&str| value.len() <= 512 && !value.contains(char::is_control);
                if let Some(value) = text(&cause.headers, name).filter(is_valid) {
                    headers.push(name, value);
                }
            }
        }
    }
}

/// The first value of a header that is text. The specification allows its name in any case.
fn text<'h>(headers: &'h Headers, name: &str) -> Option<&'h str> {
    let mut named = headers.iter().filter(|(own, _)| own.eq_ignore_ascii_case(name));
    named.find_map(|(_, value)| std::str::from_utf8(value).ok())
}

#[cfg(feature = "opentelemetry")]
mod otel {
    use std::collections::HashMap;

    use opentelemetry::propagation::{Extractor, TextMapPropagator};
    use opentelemetry::trace::TraceContextExt;
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use tracing::Span;
    use tracing_opentelemetry::OpenTelemetrySpanExt;

    use crate::Headers;

    /// Makes the producer's span the parent. A header that cannot be read changes nothing.
    pub(super) fn adopt(span: &Span, headers: &Headers) {
        let context = TraceContextPropagator::new().extract(&Carrier(headers));
        if context.span().span_context().is_valid() {
            // It fails if the subscriber has no layer for OpenTelemetry.
            let _ = span.set_parent(context);
        }
    }

    /// Adds the headers that describe the current span, if it is part of a trace.
    pub(super) fn inject(headers: &mut Headers) {
        let mut fields = HashMap::new();
        TraceContextPropagator::new().inject_context(&Span::current().context(), &mut fields);
        for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_empty()) {
            headers.push(name, value);
        }
    }

    struct Carrier<'h>(&'h Headers);

    impl Extractor for Carrier<'_> {
        fn get(&self, key: &str) -> Option<&str> {
            super::text(self.0, key)
        }

        fn keys(&self) -> Vec<&str> {
            self.0.iter().map(|(name, _)| name).collect()
        }
    }
}
