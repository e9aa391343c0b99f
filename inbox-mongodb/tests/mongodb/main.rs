//! Tests the store on real servers.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "helpers of tests")]

mod cluster;
mod conformance;
mod consumer;
mod contention;
mod growth;
mod held_documents;
mod limits;
mod majority;
mod managed;
mod migration;
mod outages;
mod place;
mod privileges;
mod queues;
mod released;
mod rollback;
mod sending;
mod sessions;
mod settings;
#[path = "../../../tests/support/startup.rs"]
mod startup;
mod timers;
mod transactions;
mod unfinished;
mod unsafe_settings;
