//! Tests with ElasticMQ and moto. `scripts/test sqs` runs them.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod conformance;
#[path = "../../../tests/keyed-brokers/kills.rs"]
mod kills;
mod messages;
mod order;
mod redrive;
#[path = "../../../tests/delivery-limits/restarts.rs"]
mod restarts;
mod support;
mod topics;

use inbox_test_aws as aws;
