//! Tests of the PostgreSQL store on real servers.

#![allow(clippy::unwrap_used, reason = "tests may panic, also in their helper functions")]

mod backup;
#[cfg(feature = "diesel-async")]
mod cancel;
mod chains;
mod checkpoints;
mod citus;
mod claims;
mod conformance;
mod connections;
mod consumer;
mod database;
#[cfg(feature = "diesel-async")]
mod diesel_test_transactions;
mod drivers;
mod enqueue;
mod first_claim;
mod foreign_tables;
mod functions;
mod gateway;
mod growth;
mod handlers;
mod indexes;
mod lanes;
#[cfg(feature = "diesel-async")]
mod language;
mod lease_commits;
mod managed;
mod migration;
mod moved;
mod offers;
mod optimistic;
mod ordered_ids;
mod outages;
mod outcomes;
mod pages;
mod pending;
mod plans;
mod pooler;
mod privileges;
mod purge;
mod released;
mod requests;
mod reset;
mod risk_variable;
mod roles;
mod sessions;
mod settings;
mod settle;
mod silence;
mod snapshots;
#[path = "../../../tests/sql-stores/mod.rs"]
mod sql;
mod stale;
#[path = "../../../tests/support/startup.rs"]
mod startup;
mod strict;
mod support;
mod tenants;
mod transactions;
mod two_phase;
mod unsafe_settings;
mod upkeep;
mod version_3;
mod without_fingerprints;
mod without_keys;
mod wrapped_errors;
