//! One function per metric, with no-op versions for builds without a metrics feature, so that callers need no `cfg`.
//! [`for_consumers::meter`](crate::for_consumers::meter) re-exports them.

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
