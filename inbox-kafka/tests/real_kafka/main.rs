//! Tests on a real Apache Kafka. Run them with `scripts/test kafka`.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic")]

mod checkpoints;
mod conformance;
#[path = "../../../tests/log-brokers/doubts.rs"]
mod doubts;
#[path = "../../../tests/log-brokers/first_day.rs"]
mod first_day;
mod group;
mod guide;
mod histories;
mod java;
#[path = "../../../tests/keyed-brokers/kills.rs"]
mod kills;
mod logins;
mod monitoring;
mod operator_decides;
mod order;
mod other_ids;
mod permissions;
mod protocols;
mod server;
#[path = "../kafka/support.rs"]
mod support;
mod topics;
