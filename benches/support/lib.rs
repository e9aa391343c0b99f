//! What several benchmarks share.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "benchmarks may panic")]
#![allow(
    missing_docs,
    missing_debug_implementations,
    async_fn_in_trait,
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    clippy::should_implement_trait,
    reason = "only benchmarks use this crate"
)]

#[cfg(feature = "servers")]
pub mod backlog;
#[cfg(feature = "postgres")]
pub mod broker;
#[cfg(feature = "servers")]
pub mod latency;
#[cfg(all(
    feature = "mongodb",
    feature = "mysql",
    feature = "postgres",
    feature = "redis",
    feature = "sqlite"
))]
pub mod ledgers;
pub mod measure;
pub mod producer;
