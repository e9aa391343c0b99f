//! The laws on the engine for the small trait, with correct and broken databases.

use std::future::ready;

use inbox_conformance::{KeyValueFixture, Law, Options, kill_test, run_law, run_with};
use inbox_core::{Error, ErrorKind};

use crate::database::{Database, Kind, fixture};

fn complete_fixture(kind: Kind) -> KeyValueFixture {
    fixture(kind)
        .not_applicable(Law::FailedStatement, "handlers run no statements")
        .not_applicable(Law::EarlyEnd, "handlers run no statements")
        .not_applicable(Law::Network, "the database is in this process")
}

mod embedded {
    inbox_conformance::laws!(super::complete_fixture(super::Kind::Embedded));
}

mod embedded_one_writer {
    inbox_conformance::laws!(super::complete_fixture(super::Kind::EmbeddedOneWriter));
}

mod limited {
    inbox_conformance::laws!(super::complete_fixture(super::Kind::Limited));
}

mod locking {
    inbox_conformance::laws!(super::complete_fixture(super::Kind::Locking));
}

mod one_writer {
    inbox_conformance::laws!(super::complete_fixture(super::Kind::OneWriter));
}

mod server {
    inbox_conformance::laws!(super::complete_fixture(super::Kind::Server));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_database_fails_a_law_that_says_why() {
    for (kind, law, cause) in [
        (Kind::ReadCommitted, Law::KeyValue, "the isolation is too weak"),
        (Kind::SnapshotIsolation, Law::KeyValue, "with snapshot isolation"),
        (Kind::MissesAbsentKeys, Law::KeyValue, "does not lock this key"),
        (Kind::SwallowsConflicts, Law::KeyValue, "ignores a conflict"),
        (Kind::CallsConflictsOutages, Law::KeyValue, "the wrong error kind"),
        (Kind::OrdersWithSign, Law::KeyValue, "does not sort keys"),
        (Kind::ReadCommitted, Law::Races, "the isolation is too weak"),
        (Kind::ReadCommitted, Law::Timers, "the isolation is too weak"),
        (Kind::CallsConflictsOutages, Law::Races, "the wrong error kind"),
        (Kind::StaleScans, Law::KeyValue, "stale replica"),
        (Kind::StaleScans, Law::Answers, "stale replica"),
        (Kind::StaleScans, Law::Take, "stale replica"),
        (Kind::CutsValues(1), Law::Sizes, "truncates a large value"),
        (Kind::CutsValues(4), Law::Sizes, "truncates a large value"),
        (Kind::CutsValues(16), Law::Sizes, "truncates a large value"),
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
    assert!(is_named && report.failures().count() > 0, "{report}");
}

#[tokio::test]
async fn report_says_that_batches_are_scaled() {
    let report = run_with(&Options::new().only([Law::Batches]), async || fixture(Kind::Limited)).await;
    let line = "0 not applicable\nthe tests scaled their batches to the store's limit of 4 messages";
    assert!(report.to_string().contains(line), "{report}");
}

#[tokio::test]
async fn fixture_names_its_own_methods_for_unverified_rules() {
    let options = Options::new().only([Law::FailedStatement, Law::EarlyEnd, Law::Network]);
    for (kind, needs_proxy) in [(Kind::Embedded, false), (Kind::Server, true)] {
        let text = run_with(&options, async || fixture(kind)).await.to_string();
        assert!(text.contains("call `KeyValueFixture::fail_statement_with`"), "{text}");
        assert!(text.contains("call `KeyValueFixture::end_in_handler_with`"), "{text}");
        assert_eq!(text.contains("`KeyValueFixture::on_server`"), needs_proxy, "{text}");
    }
}

#[tokio::test]
async fn statement_for_another_transaction_type_fails_with_that_type() {
    let wrong = async || fixture(Kind::Embedded).fail_statement_with(|_: &mut String| Box::pin(async {}));
    let report = run_with(&Options::new().only([Law::FailedStatement]), wrong).await;
    let is_named = report
        .failures()
        .any(|failure| failure.got.contains("String`, which is not the database's `Tx`"));
    assert!(is_named, "{report}");
}

#[test]
#[should_panic = "got:          a worker that stopped after an `ErrorKind::Denied` error: wrong password"]
fn kill_test_reports_the_error_that_stopped_a_worker() {
    let open = || ready(Err::<Database, _>(Error::new(ErrorKind::Denied, "wrong password")));
    kill_test(1, async |_| KeyValueFixture::new(open));
}

/// Nothing keeps a second process from opening this database.
#[test]
#[should_panic = "`is_embedded` returns true, but other processes can open the database"]
fn kill_test_finds_a_wrong_role() {
    kill_test(1, async |_| fixture(Kind::Embedded));
}
