//! Runs each fault once on each single server.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

use support::assert_no_violation;

#[test]
fn each_effect_is_committed_once_and_in_order_on_postgresql() {
    assert_no_violation(["--store postgres"]);
}

#[test]
fn each_effect_is_committed_once_and_in_order_on_the_other_single_stores() {
    assert_no_violation(["--store sqlite", "--store mysql", "--store redis"]);
}

#[test]
fn the_guarantee_holds_on_rabbitmq_and_in_a_chain() {
    assert_no_violation([
        "--rate 5 --store sqlite --broker rabbitmq-classic",
        "--rate 5 --store redis --broker rabbitmq-quorum --chain",
        "--rate 5 --store mysql --broker jetstream --chain",
    ]);
}

#[test]
fn work_continues_during_faults_that_do_not_heal() {
    assert_no_violation([
        "--rate 2 --store postgres --only swallow-commit,lose-connections,stay-frozen",
        "--rate 2 --store mysql --only swallow-commit,lose-connections,stay-frozen",
        "--rate 2 --store redis --only swallow-commit,lose-connections,stay-frozen",
    ]);
}
