//! Runs each fault once on MongoDB. `scripts/test faults` runs these tests.
//!
//! Each run has a test of its own, because the servers of either one keep two cores busy.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

#[test]
fn the_guarantee_holds_in_a_chain_on_a_replica_set() {
    support::assert_no_violation(["--rate 2 --store mongodb-replica-set --chain"]);
}

#[test]
fn the_guarantee_holds_on_a_sharded_cluster() {
    support::assert_no_violation(["--rate 2 --store mongodb-cluster"]);
}
