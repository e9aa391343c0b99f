//! Runs each fault once on each single server.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

use support::{assert_no_violation, verdicts};

#[test]
fn each_effect_is_committed_once_and_in_order_on_postgresql() {
    assert_no_violation(["--store postgres"]);
}

#[test]
fn either_the_handler_or_the_failure_handler_commits_on_postgresql() {
    assert_no_violation([
        "--store postgres --failure-handlers --seconds 20 --only kill,restart-store,drop-commit-answer",
    ]);
}

#[test]
fn jobs_with_limits_and_priorities_keep_their_order_on_postgresql() {
    assert_no_violation(["--store postgres --jobs --seconds 20 --only kill,restart-store,drop-commit-answer"]);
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

/// Checkpoints would repair a loss, and so hide it.
#[test]
fn power_cuts_lose_nothing() {
    assert_no_violation([
        "--rate 3 --seconds 20 --only cut-power --no-checkpoints --store sqlite",
        "--rate 3 --seconds 20 --only cut-power --no-checkpoints --store postgres",
        "--rate 3 --seconds 20 --only cut-power --no-checkpoints --store redis",
        "--rate 3 --seconds 20 --only cut-power --no-checkpoints --store mysql",
        "--rate 3 --seconds 20 --only cut-power --no-checkpoints --store mongodb",
    ]);
}

#[test]
fn power_cuts_lose_effects_without_syncs_although_crashes_do_not() {
    let journal = tempfile::NamedTempFile::new().unwrap();
    let careless = "--rate 5 --seconds 15 --store redis --no-syncs --no-checkpoints";
    let [Some(crashes), Some(power_cuts)] = verdicts([
        &format!("{careless} --only restart-store"),
        &format!("{careless} --only cut-power --journal {}", journal.path().display()),
    ]) else {
        return;
    };
    assert!(crashes.has_passed, "{}", crashes.report);
    let names_loss = power_cuts.report.contains("was acknowledged, but has no effect");
    assert!(names_loss && !power_cuts.has_passed, "{}", power_cuts.report);
}

#[test]
fn clock_steps_neither_repeat_an_effect_nor_stop_the_work() {
    assert_no_violation([
        "--rate 2 --seconds 30 --only step-clock --chain --store sqlite",
        "--rate 2 --seconds 30 --only step-clock --chain --store postgres",
        "--rate 2 --seconds 30 --only step-clock --chain --store redis",
    ]);
}
