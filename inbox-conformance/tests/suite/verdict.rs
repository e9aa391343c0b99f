//! The verdict separates rules that were not verified from rules that cannot apply.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::process::Command;
use std::time::Duration;

use inbox_conformance::{Fixture, Law, Options, Outcome, Report, async_trait, run_with};
use inbox_core::Result;

use crate::store::{Mistake, Store, Tx};

/// A store with only the required methods, and a fixture that implements none of the optional hooks.
struct Minimal {
    store: Store,
    not_applicable: &'static [Law],
    levels: &'static [&'static str],
    promises_everything: bool,
}

fn minimal() -> Minimal {
    Minimal {
        store: Store::new(Mistake::HasNothingOptional),
        not_applicable: &[],
        levels: &["default"],
        promises_everything: false,
    }
}

/// Like [`minimal`], but declares each rule that needs a hook as not applicable.
fn declared() -> Minimal {
    Minimal {
        not_applicable: &[
            Law::Purge,
            Law::Clock,
            Law::Upgrade,
            Law::BadInput,
            Law::EarlyEnd,
            Law::Network,
            Law::FailedStatement,
        ],
        levels: &["serializable"],
        ..minimal()
    }
}

#[async_trait]
impl Fixture for Minimal {
    type Store = Store;

    async fn connect(&self) -> Result<Store> {
        self.store.connect().await
    }

    async fn write_effect(&self, store: &Store, tx: &mut Tx, name: &str) -> Result<()> {
        self.store.write_effect(store, tx, name).await
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        self.store.count_effects(name).await
    }

    fn cannot(&self, law: Law) -> Option<String> {
        self.not_applicable.contains(&law).then(|| "a declared reason".into())
    }

    fn promises(&self, _: Law) -> bool {
        self.promises_everything
    }

    fn isolation_levels(&self) -> Vec<String> {
        self.levels.iter().map(|&level| level.into()).collect()
    }
}

async fn report_of(laws: &[Law], fixture: impl Fn() -> Minimal) -> Report {
    let options = Options::new().only(laws.iter().copied()).backlogs(10, 20);
    run_with(&options, async || fixture()).await
}

#[tokio::test]
async fn verdict_lists_each_unverified_rule_with_its_method_in_50_lines() {
    const MAX_LINES: usize = 50;
    let report = report_of(&[], minimal).await;
    let text = report.to_string();
    assert!(report.failures().next().is_none() && !report.is_verified(), "{text}");
    assert!(
        text.starts_with("verdict: NOT VERIFIED. No test failed, but 9 required rule(s)"),
        "{text}"
    );
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines.len() <= MAX_LINES, "{text}");
    for (law, extent, method) in [
        (Law::Rollback, "partly checked", "sever"),
        (Law::Rollback, "partly checked", "end_in_handler"),
        (Law::Purge, "partly checked", "advance_clock"),
        (Law::Isolation, "partly checked", "isolation_levels"),
        (Law::Clock, "skipped", "advance_clock"),
        (Law::Upgrade, "skipped", "make_older"),
        (Law::BadInput, "skipped", "connect_named"),
        (Law::EarlyEnd, "skipped", "end_in_handler"),
        (Law::Network, "skipped", "server_address"),
        (Law::FailedStatement, "skipped", "fail_statement"),
    ] {
        let (risk, fix) = (format!("{law:<17}{extent}; risk: "), format!("`Fixture::{method}`"));
        let is_listed = lines
            .windows(2)
            .any(|pair| pair[0].starts_with(&risk) && pair[1].contains(&fix));
        assert!(is_listed, "{law} needs {method}:\n{text}");
        let does_not_apply = matches!(report.outcome(law), Some(Outcome::DoesNotApply(_)));
        assert_eq!(does_not_apply, extent == "skipped", "{law}");
    }
}

#[tokio::test]
async fn rules_that_cannot_apply_leave_the_store_verified() {
    let report = report_of(&[], declared).await;
    let text = report.to_string();
    assert!(report.is_verified() && text.starts_with("verdict: PASSED."), "{text}");
    assert!(
        text.contains("\nfailed_statement does not apply: a declared reason\n"),
        "{text}"
    );
}

#[tokio::test]
async fn isolation_levels_without_begin_at_are_not_verified() {
    let fixture = || Minimal {
        levels: &["read committed", "serializable"],
        ..minimal()
    };
    let report = report_of(&[Law::Isolation], fixture).await;
    assert!(report.to_string().contains("implement `Fixture::begin_at`"), "{report}");
}

#[tokio::test]
async fn purge_needs_advance_clock_even_if_clock_cannot_apply() {
    let fixture = || Minimal {
        not_applicable: &[Law::Clock],
        ..minimal()
    };
    let report = report_of(&[Law::Purge], fixture).await;
    assert!(report.failures().next().is_none() && !report.is_verified(), "{report}");
}

async fn handover_without_a_server(mistake: Mistake) -> Report {
    let fixture = || Minimal {
        store: Store::new(mistake),
        ..declared()
    };
    report_of(&[Law::Handover], fixture).await
}

#[tokio::test(start_paused = true)]
async fn lock_timeout_as_duplicate_fails_without_a_server() {
    let report = handover_without_a_server(Mistake::LockTimeoutIsDuplicate).await;
    let failure = report.failures().next().unwrap();
    assert!(failure.likely_cause.contains("lock timeout"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn lock_timeout_that_is_too_long_to_reach_is_not_verified() {
    let report = handover_without_a_server(Mistake::WaitsForAnHour).await;
    assert!(report.failures().next().is_none() && !report.is_verified(), "{report}");
    assert!(report.to_string().contains("`longest_wait` of at most"), "{report}");
}

#[tokio::test]
async fn blanket_promise_does_not_fail_a_test_that_lacks_its_hook() {
    let fixture = || Minimal {
        promises_everything: true,
        ..minimal()
    };
    let laws = [
        Law::FailedStatement,
        Law::EarlyEnd,
        Law::BadInput,
        Law::Upgrade,
        Law::Network,
    ];
    let report = report_of(&laws, fixture).await;
    assert!(report.failures().next().is_none() && !report.is_verified(), "{report}");
}

#[tokio::test]
async fn verdict_names_the_first_failure_or_a_partial_run() {
    for (mistake, verdict) in [
        (
            Mistake::TrustsCommitReply,
            "verdict: FAILED. Fix `failed_statement` first",
        ),
        (Mistake::None, "verdict: INCOMPLETE."),
    ] {
        let report = run_with(&Options::new().only([Law::FailedStatement]), async || {
            Store::new(mistake)
        })
        .await;
        assert!(report.to_string().starts_with(verdict), "{report}");
    }
}

/// A fixture that cannot move the clock, and makes the stored records older instead.
struct ShiftsStoredTimes(Store);

#[async_trait]
impl Fixture for ShiftsStoredTimes {
    type Store = Store;

    async fn connect(&self) -> Result<Store> {
        self.0.connect().await
    }

    async fn write_effect(&self, store: &Store, tx: &mut Tx, name: &str) -> Result<()> {
        self.0.write_effect(store, tx, name).await
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        self.0.count_effects(name).await
    }

    async fn advance_clock(&self, store: &Store, by: Duration) -> Result<()> {
        store.shift_stored_times(by);
        Ok(())
    }
}

#[tokio::test]
async fn clock_blames_a_fixture_that_shifts_stored_times() {
    let fixture = async || ShiftsStoredTimes(Store::new(Mistake::None));
    let report = run_with(&Options::new().only([Law::Clock]), fixture).await;
    let failure = report.failures().next().unwrap();
    assert!(failure.likely_cause.contains("shifts the stored times"), "{failure}");
}

/// Runs tests of this binary with the harness's output capture on. Returns whether they passed, and all their output.
fn run_tests(filters: &[&str], settings: &[(&str, &str)]) -> (bool, String) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(filters)
        .env(WITHOUT_HOOKS, "1")
        .env_remove("RUST_TEST_NOCAPTURE")
        .env_remove(LIST_SKIPS)
        .envs(settings.iter().copied());
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), text)
}

/// The environment variable that makes the tests in `plain` and `strict` run on a fixture that declares nothing.
const WITHOUT_HOOKS: &str = "INBOX_TEST_WITHOUT_HOOKS";

const LIST_SKIPS: &str = "INBOX_CONFORMANCE_LIST_SKIPS";

fn fixture_for_macros() -> Minimal {
    if std::env::var_os(WITHOUT_HOOKS).is_some() {
        minimal()
    } else {
        declared()
    }
}

mod plain {
    inbox_conformance::laws!(super::fixture_for_macros());
}

#[test]
fn laws_macro_fails_an_unverified_rule() {
    let (has_passed, text) = run_tests(&["verdict::plain::failed_statement", "verdict::plain::take"], &[]);
    assert!(
        !has_passed && text.contains("law `failed_statement` is NOT VERIFIED"),
        "{text}"
    );
    assert!(text.contains("implement `Fixture::fail_statement`"), "{text}");
    assert_eq!(
        text.matches("`Transactions::pending` returns `None`").count(),
        1,
        "{text}"
    );
}

#[test]
fn laws_macro_lists_each_skipped_test_on_request() {
    let (_, text) = run_tests(&["verdict::plain::take"], &[(LIST_SKIPS, "1")]);
    for law in [Law::Take, Law::TakeBatch] {
        let notice = format!("verdict::plain::{law}: law `{law}` does not apply: ");
        assert!(text.contains(&notice), "{text}");
    }
}

#[test]
fn laws_macro_fails_a_skipped_or_partly_checked_rule() {
    for law in [Law::FailedStatement, Law::Isolation] {
        let (has_passed, text) = run_tests(&[&format!("verdict::plain::{law}")], &[]);
        assert!(
            !has_passed && text.contains(&format!("law `{law}` is NOT VERIFIED")),
            "{text}"
        );
    }
}
