//! Records metrics through the `metrics` crate. These functions do nothing unless the `metrics` or `metrics-0_24`
//! feature is enabled.
//!
//! Metric names follow OpenTelemetry's messaging conventions where those define the metric. The guide's `monitoring.md`
//! page explains each metric.

#[cfg(not(any(feature = "metrics", feature = "metrics-0_24")))]
pub use self::no_gauges::{keep_recording_pending, keep_recording_shards, record_in_background};
#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
pub use crate::pending::gauges::{keep_recording_pending, keep_recording_shards, record_in_background};
pub use crate::telemetry::meter::*;

#[cfg(not(any(feature = "metrics", feature = "metrics-0_24")))]
#[allow(missing_docs, reason = "the same items are documented in `gauges`")]
mod no_gauges {
    use std::future::{Ready, ready};

    use crate::inbox::Inbox;

    pub fn record_in_background<S>(_: &Inbox<S>) {}

    pub fn keep_recording_shards<S>(_: Vec<Inbox<S>>) -> Ready<()> {
        ready(())
    }

    pub fn keep_recording_pending<S>(_: Inbox<S>) -> Ready<()> {
        ready(())
    }
}
