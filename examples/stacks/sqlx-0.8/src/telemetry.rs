//! Metrics and traces, with the application's own versions of their crates.

use inbox::BoxError;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::level_filters::LevelFilter;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::prelude::*;

pub fn install(traces: &SdkTracerProvider) -> Result<PrometheusHandle, BoxError> {
    tracing_subscriber::registry()
        .with(LevelFilter::INFO)
        .with(tracing_subscriber::fmt::layer())
        .with(tracing_opentelemetry::layer().with_tracer(traces.tracer("shop")))
        .try_init()?;
    continue_traces_across_messages()?;
    Ok(PrometheusBuilder::new().install_recorder()?)
}

fn continue_traces_across_messages() -> inbox::Result<()> {
    inbox::propagate_traces(
        |span, headers| _ = span.set_parent(TraceContextPropagator::new().extract(headers)),
        |span, headers| TraceContextPropagator::new().inject_context(&span.context(), headers),
    )
}
