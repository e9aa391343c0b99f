//! Runs the system tests for brokers on Kafka. `scripts/test-kafka` runs this test.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[path = "system/brokers/mod.rs"]
mod brokers;
#[allow(dead_code, reason = "the tests in that folder use the rest")]
#[path = "system/program.rs"]
mod program;

brokers::tests!(
    kafka,
    on_kafka,
    checkpoints::a_restore_loses_nothing_and_a_replay_repeats_nothing,
    checkpoints::a_restore_without_the_checkpoints_is_noticed_and_a_rewind_repairs_it
);
