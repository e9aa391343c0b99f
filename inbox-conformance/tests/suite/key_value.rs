//! The laws on the engine for the small trait, with correct and broken databases.

use inbox_conformance::{Law, Options, kill_test, run_law, run_with};

use crate::database::{Kind, fixture};

mod embedded {
    inbox_conformance::laws!(super::fixture(super::Kind::Embedded));
}

mod embedded_one_writer {
    inbox_conformance::laws!(super::fixture(super::Kind::EmbeddedOneWriter));
}

mod limited {
    inbox_conformance::laws!(super::fixture(super::Kind::Limited));
}

mod locking {
    inbox_conformance::laws!(super::fixture(super::Kind::Locking));
}

mod one_writer {
    inbox_conformance::laws!(super::fixture(super::Kind::OneWriter));
}

mod server {
    inbox_conformance::laws!(super::fixture(super::Kind::Server));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_database_fails_a_law_that_says_why() {
    for (kind, law, cause) in [
        (Kind::ReadCommitted, Law::KeyValue, "the isolation is too weak"),
        (Kind::SnapshotIsolation, Law::KeyValue, "with snapshot isolation"),
        (Kind::MissesAbsentKeys, Law::KeyValue, "does not lock this key"),
        (Kind::SwallowsConflicts, Law::KeyValue, "swallows a conflict"),
        (Kind::CallsConflictsOutages, Law::KeyValue, "another kind of error"),
        (Kind::OrdersWithSign, Law::KeyValue, "the order of keys"),
        (Kind::ReadCommitted, Law::Races, "the isolation is too weak"),
        (Kind::ReadCommitted, Law::Timers, "the isolation is too weak"),
        (Kind::CallsConflictsOutages, Law::Races, "another kind of error"),
        (Kind::StaleScans, Law::KeyValue, "stale replica"),
        (Kind::StaleScans, Law::Answers, "stale replica"),
        (Kind::StaleScans, Law::Take, "stale replica"),
        (Kind::CutsValues(1), Law::Sizes, "cuts a large value"),
        (Kind::CutsValues(4), Law::Sizes, "cuts a large value"),
        (Kind::CutsValues(16), Law::Sizes, "cuts a large value"),
        (Kind::ClockInSeconds, Law::Time, "whole seconds"),
    ] {
        let outcome = run_law(law, &Options::new(), async || fixture(kind)).await;
        assert!(crate::says_why(&outcome, cause), "{kind:?} in {law}: {outcome:?}");
    }
}

/// Whether one of these laws fails depends on when a second ends.
#[tokio::test]
async fn each_failure_of_a_coarse_clock_names_it() {
    let options = Options::new().only([Law::Answers, Law::Settle, Law::Retention, Law::CountOld, Law::Time]);
    let report = run_with(&options, async || fixture(Kind::ClockInSeconds)).await;
    let is_named = report
        .failures()
        .all(|failure| failure.likely_cause.contains("whole seconds"));
    assert!(is_named && !report.is_conforming(), "{report}");
}

#[tokio::test]
async fn report_says_that_batches_are_scaled() {
    let report = run_with(&Options::new().only([Law::Batches]), async || fixture(Kind::Limited)).await;
    let line = "0 of 1 laws failed\nthe laws have scaled their batches to the store's limit of 4 messages";
    assert!(report.to_string().contains(line), "{report}");
}

/// Nothing keeps a second process from opening this database.
#[test]
#[should_panic = "`is_embedded` returns true, but other processes can open the database"]
fn kill_test_finds_a_wrong_role() {
    kill_test(1, async |_| fixture(Kind::Embedded));
}
