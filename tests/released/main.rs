//! Compares today's programs with those of the last release, runs them side by side, and rolls back.
//!
//! `scripts/check-release old-programs` builds the programs and runs these tests.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod coverage;
mod deployment;
mod interface;
#[cfg(feature = "postgres")]
#[path = "../system/separate/order_service.rs"]
mod order_service;
mod schedules_and_limits;
#[cfg(feature = "postgres")]
mod service;
mod shop;
mod side_by_side;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod sql;
mod timers;
#[cfg(all(feature = "mysql", feature = "postgres"))]
mod without_setup;
