//! [`propagate_traces`], which links spans to message headers without depending on a specific OpenTelemetry version.

use std::collections::HashMap;
use std::sync::OnceLock;

use tracing::Span;

use crate::error::{Error, ErrorKind, Result};

/// The `traceparent` and `tracestate` headers, in the map type that OpenTelemetry's propagators read and write.
pub(super) type Fields = HashMap<String, String>;

#[derive(Clone, Copy)]
pub(super) struct Propagation {
    pub(super) adopt: fn(&Span, &Fields),
    pub(super) inject: fn(&Span, &mut Fields),
}

static CUSTOM: OnceLock<Propagation> = OnceLock::new();

/// Propagates traces across messages using your own version of OpenTelemetry.
///
/// Call this once at application startup. It replaces the `opentelemetry` feature, which supports only one version.
///
/// - `adopt` receives a message's new [span](crate::Message::span) and its `traceparent` and `tracestate` headers. It
///   should make the producer's span the parent.
/// - `inject` receives the current span when you send or enqueue a message, and should write those two headers. Any
///   other headers that it writes are ignored.
///
#[cfg_attr(feature = "opentelemetry", doc = "```")]
#[cfg_attr(not(feature = "opentelemetry"), doc = "```ignore")]
/// use opentelemetry::propagation::TextMapPropagator;
/// use opentelemetry_sdk::propagation::TraceContextPropagator;
/// use tracing_opentelemetry::OpenTelemetrySpanExt;
///
/// inbox_core::propagate_traces(
///     |span, headers| _ = span.set_parent(TraceContextPropagator::new().extract(headers)),
///     |span, headers| TraceContextPropagator::new().inject_context(&span.context(), headers),
/// )?;
/// # Ok::<(), inbox_core::Error>(())
/// ```
///
/// # Errors
///
/// Returns [`ErrorKind::InvalidInput`] if the process has called this function before. The first call stays in force.
#[allow(clippy::implicit_hasher, reason = "the library creates the maps")]
pub fn propagate_traces(
    adopt: fn(&Span, &HashMap<String, String>),
    inject: fn(&Span, &mut HashMap<String, String>),
) -> Result<()> {
    CUSTOM.set(Propagation { adopt, inject }).map_err(|_| {
        let message = "`propagate_traces` was called twice; call it once, at application startup";
        Error::new(ErrorKind::InvalidInput, message)
    })
}

pub(super) fn current() -> Option<Propagation> {
    CUSTOM.get().copied().or(BUILT_IN)
}

#[cfg(not(feature = "opentelemetry"))]
const BUILT_IN: Option<Propagation> = None;

#[cfg(feature = "opentelemetry")]
const BUILT_IN: Option<Propagation> = {
    use opentelemetry::propagation::TextMapPropagator;
    use opentelemetry::trace::TraceContextExt;
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use tracing_opentelemetry::OpenTelemetrySpanExt;

    Some(Propagation {
        adopt: |span, fields| {
            let context = TraceContextPropagator::new().extract(fields);
            if context.span().span_context().is_valid() {
                // Ignore the error, which means that the subscriber has no OpenTelemetry layer.
                let _ = span.set_parent(context);
            }
        },
        inject: |span, fields| TraceContextPropagator::new().inject_context(&span.context(), fields),
    })
};
