//! [`propagate_traces`], which connects spans and headers without naming a version of OpenTelemetry.

use std::collections::HashMap;
use std::sync::OnceLock;

use tracing::Span;

use crate::error::{Error, ErrorKind, Result};

/// The headers `traceparent` and `tracestate`. OpenTelemetry's propagators read and write this type.
pub(super) type Fields = HashMap<String, String>;

#[derive(Clone, Copy)]
pub(super) struct Propagation {
    pub(super) adopt: fn(&Span, &Fields),
    pub(super) inject: fn(&Span, &mut Fields),
}

static CUSTOM: OnceLock<Propagation> = OnceLock::new();

/// Continues traces across messages with your own version of OpenTelemetry. Call it once, when your program starts. It
/// takes the place of the feature `opentelemetry`, which works with only one version.
///
/// - `adopt` gets the new [span of a message](crate::Message::span), and the message's headers `traceparent` and
///   `tracestate`. It makes the producer's span the parent.
/// - `inject` gets the current span when you send or enqueue a message, and writes these headers. Others are ignored.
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
        let message = "`propagate_traces` was called twice; call it once, when the program starts";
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
                // It fails if the subscriber has no layer for OpenTelemetry.
                let _ = span.set_parent(context);
            }
        },
        inject: |span, fields| TraceContextPropagator::new().inject_context(&span.context(), fields),
    })
};
