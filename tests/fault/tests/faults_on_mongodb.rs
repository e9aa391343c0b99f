//! Runs each fault once on MongoDB. `scripts/test faults` runs this test.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

#[test]
fn the_guarantee_holds_on_a_replica_set_and_on_a_sharded_cluster() {
    support::assert_no_violation([
        "--rate 2 --store mongodb-replica-set --chain",
        "--rate 2 --store mongodb-cluster",
    ]);
}
