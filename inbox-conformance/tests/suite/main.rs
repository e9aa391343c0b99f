//! Tests of the suite itself: it accepts correct stores, and finds the mistakes of broken ones.

mod checkpoints;
mod clocks;
mod database;
mod key_value;
mod kinds;
mod locks;
mod memory;
mod network;
mod pending;
mod report;
mod store;
mod verdict;

use std::time::Duration;

use inbox_conformance::{Failure, Law, Options, Outcome, run_law, run_with};
use store::{Mistake, Store};

async fn failure_of(law: Law, mistake: Mistake, options: Options) -> Failure {
    match run_law(law, &options, async || Store::new(mistake)).await {
        Outcome::Failed(failure) => failure,
        other => panic!("`{law}` does not find {mistake:?}: {other:?}"),
    }
}

fn says_why(outcome: &Outcome, cause: &str) -> bool {
    matches!(outcome, Outcome::Failed(failure) if failure.likely_cause.contains(cause))
}

macro_rules! broken_stores {
    ($($name:ident: $mistake:ident breaks $law:ident, $cause:literal;)*) => {
        const BROKEN: &[Law] = &[$(Law::$law),*];

        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() {
                let failure = failure_of(Law::$law, Mistake::$mistake, Options::new()).await;
                assert!(failure.likely_cause.contains($cause), "{failure}");
            }
        )*
    };
}

broken_stores! {
    commit_that_stores_nothing: CommitStoresNothing breaks First, "`commit` returns Ok but stores nothing";
    rollback_that_commits: RollbackCommits breaks Rollback, "outside the transaction";
    ended_transaction: EndedTransactionGoesUnnoticed breaks Rollback, "does not notice that the handler has ended";
    no_early_end_reported: EndedTransactionGoesUnnoticed breaks EarlyEnd, "does not notice that the handler has ended";
    trusted_commit_reply: TrustsCommitReply breaks FailedStatement, "trusts the database's reply to COMMIT";
    error_that_hides_stored_effects: ErrorHidesStoredEffects breaks FailedStatement, "`Error::with_possible_effects`";
    early_commit_called_rollback: EarlyCommitIsCalledRollback breaks EarlyEnd, "does not match what was stored";
    lost_effect_called_committed: LostEffectIsCalledCommitted breaks EarlyEnd, "does not match what was stored";
    claim_that_commits_alone: ClaimCommitsAlone breaks Together, "commits by itself";
    look_up_before_insert: LooksBeforeInserting breaks Once, "checks for a record and then inserts";
    duplicate_while_in_flight: DuplicateWhileInFlight breaks Handover, "returns Duplicate for an uncommitted claim";
    duplicate_that_breaks_the_transaction: DuplicateBreaksTransaction breaks Usable, "the claim aborted or ended";
    second_claim_is_new: SecondClaimIsNew breaks SameTransaction, "sees only committed records";
    groups_without_case: GroupsIgnoreCase breaks Groups, "ignores case";
    batch_in_other_order: BatchInOtherOrder breaks Batches, "in the database's order";
    batch_with_a_limit: BatchIsLimited breaks Batches, "exceeds a database limit";
    purge_of_all_groups: PurgeIgnoresGroup breaks Purge, "ignores the age or the group";
    purge_of_fresh_records: PurgeIgnoresAge breaks Purge, "ignores the age or the group";
    time_from_the_consumers_clock: RecordsHaveConsumersTime breaks Clock, "from the consumer's clock";
    look_up_in_an_old_snapshot: LooksBeforeInserting breaks Isolation, "in an old snapshot";
    missing_table_is_duplicate: MissingTableIsDuplicate breaks Setup, "a missing table as a duplicate";
    second_setup_deletes_records: SetupDeletesRecords breaks Setup, "`setup` deletes existing records";
    upgrade_deletes_records: SetupDeletesRecords breaks Upgrade, "or deletes records";
    name_not_shown: NameIsNotShown breaks BadInput, "neither validates nor quotes";
    batch_without_fingerprints: BatchDropsFingerprints breaks Fingerprint, "does not write or read the fingerprint";
    groups_without_records_are_missing: GroupsNeedRecords breaks Statistics, "omits a group without records";
    counts_of_all_groups: CountIgnoresGroup breaks Statistics, "includes records of other groups";
    answer_as_text: AnswerIsText breaks Answers, "holds text instead of bytes";
    park_that_commits_alone: ParkCommitsAlone breaks Park, "outside the transaction";
    park_over_a_lease: ParkIgnoresLeases breaks Park, "without checking its lease";
    payload_as_text: PayloadIsText breaks Park, "holds text instead of bytes";
    take_without_lease: TakeDoesNotLease breaks Take, "does not lease what it returns";
    interrupted_one_at_a_time: InterruptedRunsAlone breaks Take, "one at a time";
    take_that_counts: TakeCountsAttempt breaks Take, "counts an attempt";
    stale_tokens: TokensAreNotCompared breaks Settle, "does not compare the token";
    settle_that_commits_alone: SettleCommitsAlone breaks Settle, "outside the transaction";
    discard_that_forgets: DiscardForgets breaks DeadLetters, "discarding deletes the record";
    age_of_waiting_messages: OldestIsNewest breaks DeadLetters, "time is not when the oldest message";
    messages_out_of_order: OrderIsIgnored breaks OrderingKeys, "before an earlier one";
    acquire_that_looks_first: AcquireLooksFirst breaks Leases, "before it writes the lease";
    forgotten_pending_messages: ForgetIgnoresPending breaks Retention, "`forget` deletes the record";
    enqueue_that_commits_alone: ParkCommitsAlone breaks Enqueue, "outside the transaction";
    enqueued_twice: SecondClaimIsNew breaks Enqueue, "although its claim is not New";
    enqueue_dropped_while_in_flight: DuplicateWhileInFlight breaks Enqueue, "an uncommitted message as a duplicate";
    enqueue_over_a_lease: ParkIgnoresLeases breaks Enqueue, "ignores an active lease";
    retry_beside_a_running_message: RetryIgnoresRunning breaks BusyKeys, "later ones that are running";
    expired_lease_beside_a_retry: TokensAreNotCompared breaks BusyKeys, "its holder can still commit";
    batch_parked_by_id: ParksInOrderOfIds breaks TakeBatch, "a batch out of order";
    batch_taken_backwards: TakesBackwards breaks TakeBatch, "a batch out of order";
    batch_without_limit_per_key: IgnoresLimitPerKey breaks TakeBatch, "ignores a limit";
    batch_with_one_delay: ParksWithFirstDelay breaks TakeBatch, "are not due";
    batch_settled_backwards: SettlesBackwards breaks PendingBatches, "its results out of order";
    batch_with_stale_tokens: TokensAreNotCompared breaks PendingBatches, "each token";
    batch_parked_over_a_lease: ParkIgnoresLeases breaks PendingBatches, "ignores a lease";
    renewal_that_changes_nothing: RenewalDoesNotExtend breaks PendingBatches, "does not update every lease";
    scan_that_repeats: ListRepeatsItsFirstPage breaks Scan, "skips or repeats";
    change_of_a_later_failure: LookUpOmitsToken breaks Changes, "does not compare the state or the token";
    repair_with_stale_token: TokensAreNotCompared breaks Repair, "does not compare the token";
    release_that_counts: ReleaseCountsAttempt breaks PendingBatches, "does not update every lease";
    purge_that_ends_at_dead_letters: PurgeEndsAtKeptRecords breaks LongPurge, "the purge ends at a step";
    purge_with_a_stuck_cursor: CursorDoesNotMove breaks LongPurge, "its cursor does not move";
    purge_that_needs_cursors: PurgeNeedsCursors breaks LongPurge, "`Purge::follows_cursors` is false";
    ages_of_another_group: AgesIgnoreGroup breaks RecordAges, "records of other groups";
    age_of_a_dead_letter: OldestIsPending breaks RecordAges, "no purge can delete it";
    swap_that_compares_nothing: SwapIgnoresText breaks Checkpoints, "does not compare the old text";
    swap_in_any_timeline: SwapIgnoresTimeline breaks Checkpoints, "does not compare the timeline";
    swap_that_looks_first: SwapLooksFirst breaks Checkpoints, "reads the row and then writes";
    redating_that_compares_nothing: RedateIgnoresTime breaks Checkpoints, "does not compare the old timestamp";
    redating_only_of_bare_records: RedateSkipsFingerprints breaks Checkpoints, "holds more than a timestamp";
    look_up_with_a_limit: LookUpStopsEarly breaks Checkpoints, "misses a record";
    waiting_message_as_processed: WaitingCountsAsProcessed breaks Checkpoints, "or a pending message";
    group_that_always_seems_new: FindsNothingProcessed breaks Checkpoints, "switching to ordered ids";
    rows_of_any_prefix: ReadIgnoresPrefix breaks Checkpoints, "ignores the prefix or the group";
    rows_of_groups_without_case: GroupsIgnoreCase breaks Checkpoints, "ignores the prefix or the group";
    truncated_text: TextIsTruncated breaks Checkpoints, "the column is too small";
    purged_checkpoints: PurgeDeletesCheckpoints breaks Checkpoints, "must outlive the records";
    checkpoints_by_the_consumers_clock: RowsHaveConsumersTime breaks Checkpoints, "different clocks";
    key_that_is_not_handed_over: ReleaseStallsKey breaks RandomTakes, "the key's next message available";
    key_with_two_holders: OrderIsIgnored breaks RandomTakes, "two consumers hold one ordering key";
    random_message_that_overtakes: TakesBackwards breaks RandomTakes, "overtakes an earlier one";
    random_stale_token: TokensAreNotCompared breaks RandomTakes, "expires too early or too late";
    enqueued_batch_that_commits_alone: ParkCommitsAlone breaks EnqueueBatch, "outside the transaction";
    batch_enqueued_by_id: EnqueuesInOrderOfIds breaks EnqueueBatch, "in id order";
    mismatch_that_ends_the_batch: MismatchEndsBatch breaks EnqueueBatch, "a mismatch aborts the batch";
    batch_enqueued_over_a_lease: ParkIgnoresLeases breaks EnqueueBatch, "ignores an active lease";
    enqueued_batch_with_a_limit: BatchIsLimited breaks EnqueueBatch, "exceeds a database limit";
    block_that_only_fails: BlockOnlyFails breaks Blocking, "does not block its ordering key";
    blocking_counted_as_waiting: BlockingCountsAsWaiting breaks Blocking, "does not treat it as a dead letter";
    update_without_delay: UpdateIgnoresDelay breaks Updates, "the delay";
    update_that_clears_notes: UpdateClearsNotes breaks Updates, "overwrites a field that is `None`";
    park_without_notes: ParkDropsNotes breaks Notes, "`park_batch`, or the method that reads";
    lanes_that_are_cut: LanesAreCut breaks Notes, "drops or changes the lane";
    list_without_notes: ListOmitsNotes breaks Notes, "`list_pending` omits";
    lanes_without_quotas: QuotasAreIgnored breaks Lanes, "a quota";
    lanes_in_order_of_names: LanesAreSorted breaks Lanes, "the order of the lanes";
    lanes_without_pages: LanesRepeatTheirFirstPage breaks Lanes, "ignores `before`";
    lanes_that_stay_hidden: ReportsOnlyTakenLanes breaks RandomTakes, "`has_named_lanes` misses a lane";
    random_lanes_in_order_of_names: LanesAreSorted breaks RandomTakes, "goes on to the next lane";
    move_that_stays: UpdateIgnoresLane breaks Model, "stores the wrong lane";
    outcome_only_for_own_claims: OutcomeNeedsOwnClaim breaks Outcomes, "an earlier transaction";
    outcome_without_record: OutcomeWithoutRecord breaks Outcomes, "there is no record";
    take_that_drops_leases: DropsWhatDoesNotFit breaks TakeBytes, "after the messages are leased";
    take_of_any_size: BreaksPromises breaks TakeBytes, "ignores the byte limit";
    running_message_enqueued_again: EnqueuesRunningAgain breaks EnqueueRunning, "misses the existing record";
    batch_that_deadlocks: LocksInOrderOfBatch breaks EnqueueLocks, "in batch order";
    record_of_a_failed_enqueue: BreaksPromises breaks EnqueueFailed, "the record stays";
    listener_that_returns: BreaksPromises breaks Listen, "not implemented";
    restore_that_retries: RestoreRetries breaks Restore, "does not make the message a dead letter again";
    old_records_of_any_age: CountIgnoresAge breaks CountOld, "`count_old` ignores the age";
    promised_checkpoints: LacksWhatItPromises breaks Checkpoints, "not implemented or not forwarded";
    replace_that_ignores_its_time: ReplaceIgnoresDue breaks Replace, "the wrong due time";
    settle_in_every_group: SettleIgnoresGroup breaks Settle, "ignores the group";
    update_that_looks_first: UpdateLooksFirst breaks Races, "reads the message and then writes it";
    update_with_a_stale_token: TokensAreNotCompared breaks Updates, "ignores a token";
    stale_tokens_in_any_method: TokensAreNotCompared breaks Tokens, "a stale fencing token";
    renewal_that_adds_to_the_old_end: RenewalAddsToOldEnd breaks Durations, "`renew_batch` does not count the duration";
    settle_that_drops_the_fingerprint: SettleDropsFingerprint breaks Model, "stores the wrong fingerprint";
    retry_in_every_group: RetryIgnoresGroup breaks Model, "ignores the group";
    release_that_changes_more: ReleaseCountsAttempt breaks Model, "stores the wrong attempts";
    take_that_gives_up: TakeLooksAtFewRows breaks Limits, "starves";
    keys_that_are_cut: KeysAreCut breaks Limits, "truncates ordering keys";
    promised_ages: LacksWhatItPromises breaks RecordAges, "not implemented or not forwarded";
}

#[test]
fn each_law_finds_a_mistake() {
    // The modules `key_value`, `clocks`, `network` and `kinds` have broken stores for these.
    for law in Law::ALL.iter().filter(|law| {
        !matches!(
            law,
            Law::KeyValue | Law::Timers | Law::Time | Law::Network | Law::Sizes | Law::Backlogs
        )
    }) {
        assert!(BROKEN.contains(law), "no broken store for `{law}`");
    }
}

#[tokio::test]
async fn laws_of_unsupported_parts_are_skipped() {
    for (law, mistake, missing) in [
        (Law::Answers, Mistake::HasNoAnswers, "answers"),
        (Law::Park, Mistake::KeepsNoPending, "pending"),
        (Law::LongPurge, Mistake::KeepsNoPending, "pending"),
        (Law::RecordAges, Mistake::HasNoAges, "ages"),
        (Law::Checkpoints, Mistake::KeepsNoCheckpoints, "checkpoints"),
        (Law::RandomTakes, Mistake::KeepsNoPending, "pending"),
        (Law::TakeBytes, Mistake::None, "bytes"),
        (Law::EnqueueFailed, Mistake::None, "without its message"),
        (Law::Listen, Mistake::None, "cannot listen"),
        (Law::CountOld, Mistake::None, "cannot count"),
    ] {
        let outcome = run_law(law, &Options::new(), async || Store::new(mistake)).await;
        assert!(matches!(outcome, Outcome::DoesNotApply(reason) if reason.contains(missing)));
    }
}

#[tokio::test]
async fn commit_may_fail_with_possible_effects_after_a_failed_statement() {
    let store = async || Store::new(Mistake::ErrorReportsStoredEffects);
    assert_eq!(
        run_law(Law::FailedStatement, &Options::new(), store).await,
        Outcome::Passed
    );
}

#[tokio::test]
async fn outcomes_need_no_answers() {
    let store = async || Store::new(Mistake::HasNoAnswers);
    assert_eq!(run_law(Law::Outcomes, &Options::new(), store).await, Outcome::Passed);
}

#[tokio::test]
async fn law_runs_if_its_method_is_unsupported_only_before_setup() {
    let store = async || Store::new(Mistake::AgesNeedSetup);
    assert_eq!(run_law(Law::RecordAges, &Options::new(), store).await, Outcome::Passed);
}

#[tokio::test]
async fn failure_prints_steps_and_likely_cause() {
    let failure = failure_of(Law::SameTransaction, Mistake::SecondClaimIsNew, Options::new()).await;
    let expected = "\
law `same_transaction` failed: Claiming a message twice in one transaction returns `Duplicate` the second time.
  case:         message 9e3779b9-7f4a-7c15-f39c-c0605cedc835, claimed twice in one transaction
  steps:       1. began a transaction
               2. claimed message 9e3779b9-7f4a-7c15-f39c-c0605cedc835 with try_claim
               3. claimed message 9e3779b9-7f4a-7c15-f39c-c0605cedc835 with try_claim
  expected:     Duplicate
  got:          New
  likely cause: `try_claim` sees only committed records, or mistakes the transaction's own claim for \
another consumer's";
    assert_eq!(failure.to_string(), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_that_hangs_fails_at_the_time_limit() {
    let options = Options::new().time_limit(Duration::from_millis(300));
    for (mistake, law) in [
        (Mistake::SetupHangs, Law::First),
        (Mistake::RollbackLeavesLock, Law::Rollback),
    ] {
        let failure = failure_of(law, mistake, options.clone()).await;
        assert!(failure.got.starts_with("a timeout after 300ms"), "{failure}");
    }
}

#[tokio::test]
async fn report_includes_a_store_that_panics() {
    let options = Options::new().only([Law::First, Law::Once]);
    let report = run_with(&options, async || Store::new(Mistake::ClaimPanics)).await;
    assert_eq!(report.failures().count(), 2);
    assert!(report.to_string().contains("a bug in the store"), "{report}");
}
