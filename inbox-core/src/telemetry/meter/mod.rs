//! Records metrics through the `metrics` crate. Without a feature for one of its versions, these functions do nothing.
//!
//! The names follow OpenTelemetry's conventions for messaging, if these define the metric. The page `monitoring.md` of
//! the guide explains each metric.

#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
mod instruments;
#[cfg(not(any(feature = "metrics", feature = "metrics-0_24")))]
mod off;
#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
mod on;

#[cfg(not(any(feature = "metrics", feature = "metrics-0_24")))]
pub use self::off::*;
#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
pub use self::on::*;
