//! Tests of the store for MySQL and MariaDB on real servers.

#![allow(clippy::unwrap_used, reason = "tests may panic, also in their helper functions")]

mod claims;
mod conformance;
mod consumer;
mod database;
mod early_ends;
mod limits;
mod messages;
mod migration;
mod outages;
mod place;
mod queues;
mod settings;
#[path = "../../../tests/sql/mod.rs"]
mod sql;
mod transactions;
mod upkeep;
