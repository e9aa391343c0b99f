//! Tests the example programs as users run them, a procedure of the guide, and the packages.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod billing;
#[cfg(feature = "nats")]
mod jetstream;
mod leases;
#[cfg(feature = "metrics")]
mod metrics;
#[cfg(feature = "postgres")]
mod migrating;
#[cfg(feature = "http")]
mod orders_api;
mod packages;
mod payments;
mod program;
#[cfg(feature = "nats")]
mod publish;
#[cfg(all(feature = "nats", feature = "redis"))]
mod shards;
