//! Runs each fault once on Kafka. `scripts/test faults` runs this test.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

#[test]
fn the_guarantee_holds_on_a_cluster_and_in_a_chain() {
    support::assert_no_violation([
        "--rate 5 --store sqlite --broker kafka-cluster",
        "--rate 5 --store postgres --broker kafka --chain",
    ]);
}
