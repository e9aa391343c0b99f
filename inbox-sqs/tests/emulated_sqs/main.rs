//! Tests with ElasticMQ and moto. `scripts/test sqs` runs them.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[path = "../../../tests/support/aws.rs"]
mod aws;
mod conformance;
mod messages;
mod order;
#[path = "../sqs/samples.rs"]
mod samples;
mod support;
mod topics;
