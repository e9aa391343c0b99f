//! Runs each fault once on ElasticMQ. `scripts/test faults` runs this test.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

#[test]
fn the_guarantee_holds_on_both_kinds_of_queue() {
    support::assert_no_violation([
        "--rate 5 --store sqlite --broker sqs",
        "--rate 5 --store sqlite --broker sqs-fifo --chain",
    ]);
}
