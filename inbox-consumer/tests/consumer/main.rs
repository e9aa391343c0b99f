//! Tests of the consumer with an in-memory store and broker, and a paused clock.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod batches;
mod brokers;
mod chaos;
mod failures;
mod leases;
mod logs;
mod messages;
#[cfg(feature = "metrics")]
mod metrics;
mod order;
mod outages;
mod retention;
mod shards;
mod shutdown;
mod store;
mod workers;
