//! Runs each fault once on a RabbitMQ cluster. `scripts/test-replicated` runs this test.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

#[test]
fn the_guarantee_holds_in_a_chain_on_a_rabbitmq_cluster() {
    support::assert_no_violation(["--rate 5 --store sqlite --broker rabbitmq-cluster --chain"]);
}
