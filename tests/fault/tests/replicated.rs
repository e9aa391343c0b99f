//! Runs each fault once on a RabbitMQ cluster, one failover that loses commits, and splits. `scripts/test faults` runs
//! these tests.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

#[test]
fn the_guarantee_holds_in_a_chain_on_a_rabbitmq_cluster() {
    support::assert_no_violation(["--rate 5 --store sqlite --broker rabbitmq-cluster --chain"]);
}

#[test]
fn commits_that_a_hidden_failover_loses_are_repeated_once() {
    support::assert_no_violation(["--rate 5 --store postgres-pooler --only fail-over"]);
}

#[test]
fn split_clusters_publish_only_what_they_commit() {
    support::assert_no_violation([
        "--rate 3 --seconds 60 --only split --chain --store postgres-standby",
        "--rate 3 --seconds 60 --only split --chain --store redis-sentinel",
        "--rate 3 --seconds 60 --only split --chain --store redis --broker jetstream-cluster",
    ]);
}
