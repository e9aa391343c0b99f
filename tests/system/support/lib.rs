//! What the test programs of this package share.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a panic fails the test")]
#![allow(missing_docs, missing_debug_implementations, reason = "only tests use this crate")]

pub mod fairness;
pub mod flaky_orders;
pub mod floods;
pub mod outcomes;
pub mod program;
#[cfg(feature = "sqlite")]
pub mod sources;
#[cfg(feature = "servers")]
pub mod watch;
