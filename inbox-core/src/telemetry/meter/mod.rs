//! One function per metric, so that no caller depends on a feature. [`for_consumers::meter`](crate::meter) publishes
//! them.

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
