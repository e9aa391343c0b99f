//! Tests the suite itself: it must find realistic bugs in the example store, and name their cause.

use inbox_conformance::{Fixture, Law, Options, Outcome, async_trait, run_law, run_with};
use inbox_core::{ErrorKind, Result};

use crate::buggy_store::{Bug, BuggyFixture, BuggyStore};
use crate::fixture::Tx;

macro_rules! planted_bugs {
    ($($name:ident: $bug:expr => $law:ident, $cause:literal;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            match run_law(Law::$law, &Options::new(), async || BuggyFixture::new($bug).await).await {
                Outcome::Failed(failure) => assert!(failure.likely_cause.contains($cause), "{failure}"),
                outcome => panic!("`{}` missed the bug: {outcome:?}", Law::$law),
            }
        }
    )*};
}

planted_bugs! {
    trusting_the_reply_to_commit: Bug::TrustsCommitReply => FailedStatement, "trusts the database's reply to COMMIT";
    missing_a_handlers_commit: Bug::MissesHandlersCommit => EarlyEnd, "does not notice that the handler has ended";
    lost_commit_reply_as_rollback: Bug::LostCommitReplyIsRollback => Network, "OutcomeUnknown";
    check_then_insert: Bug::ChecksThenInserts => Once, "checks for a record and then inserts";
    claim_on_another_connection: Bug::ClaimsOnAnotherConnection => Together, "on another connection";
    any_insert_error_as_duplicate: Bug::AnyInsertErrorIsDuplicate => Setup, "as a duplicate";
    lock_timeout_as_duplicate: Bug::ErrorIsDuplicate(ErrorKind::Busy) => Handover, "lock timeout as a duplicate";
    broken_connection_as_duplicate: Bug::ErrorIsDuplicate(ErrorKind::Unavailable) => Network, "as a duplicate";
    catching_the_unique_violation: Bug::CatchesUniqueViolation => Usable, "unique violation";
    upsert_of_the_record: Bug::DuplicateOverwritesRecord => First, "upsert";
    duplicate_lookup_without_group: Bug::DuplicateLookupIgnoresGroup => Fingerprint, "by message id alone";
    case_insensitive_groups: Bug::GroupsIgnoreCase => Groups, "ignores case";
    dropped_fingerprint: Bug::DropsFingerprint => Fingerprint, "does not write or read the fingerprint";
    time_from_the_consumers_clock: Bug::UsesConsumersClock => Clock, "the consumer's clock";
    forget_without_group: Bug::ForgetIgnoresGroup => Purge, "`forget` ignores the group";
    purge_without_group: Bug::PurgeIgnoresGroup => Purge, "ignores the age or the group";
}

/// A fixture with only the three required methods.
struct Minimal(BuggyFixture);

#[async_trait]
impl Fixture for Minimal {
    type Store = BuggyStore;

    async fn connect(&self) -> Result<BuggyStore> {
        self.0.connect().await
    }

    async fn write_effect(&self, store: &BuggyStore, tx: &mut Tx, name: &str) -> Result<()> {
        self.0.write_effect(store, tx, name).await
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        self.0.count_effects(name).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_that_loses_messages_is_not_verified_by_a_minimal_fixture() {
    const MAX_LINES: usize = 50;
    let fixture = async || Minimal(BuggyFixture::new(Bug::TrustsCommitReply).await);
    let report = run_with(&Options::new().backlogs(10, 20), fixture).await;
    let text = report.to_string();
    println!("{text}");
    assert!(report.failures().next().is_none() && !report.is_verified());
    assert!(text.starts_with("verdict: NOT VERIFIED."));
    assert!(text.contains("\nfailed_statement skipped; risk: a message whose handler ignores a failed statement"));
    assert!(text.contains("implement `Fixture::fail_statement`"));
    assert!(text.lines().count() <= MAX_LINES);
}
