//! Tests of the store for MySQL and MariaDB on real servers.

#![allow(clippy::unwrap_used, reason = "tests may panic, also in their helper functions")]

mod backup;
mod batches;
mod callers;
mod checkpoints;
mod claims;
mod conformance;
mod connections;
mod consumer;
mod database;
mod durability;
mod early_ends;
mod error_numbers;
mod gateway;
mod growth;
mod lanes;
mod limits;
mod locks;
mod managed;
mod messages;
mod migration;
mod moved;
mod myisam;
mod outages;
mod outcomes;
mod place;
mod privileges;
mod purges;
mod queues;
mod released;
mod settings;
#[path = "../../../tests/sql-stores/mod.rs"]
mod sql;
#[path = "../../../tests/support/startup.rs"]
mod startup;
mod statement_log;
mod transactions;
mod unfinished;
mod unsafe_settings;
mod upkeep;
mod wrapped_errors;
