//! A store with one deliberate mistake, based on [`MemoryInbox`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use inbox_conformance::{Fixture, Law, async_trait};
use inbox_core::store::UnfinishedEnqueues;
use inbox_core::{
    Checkpoints, Claim, ConsumerGroup, Delivery, EarlyEnd, Enqueued, Error, ErrorKind, Health, Inbox, InboxStore, Key,
    MemoryInbox, MemoryTx, MessageId, Pending, PendingMessage, PendingState, Processed, Purge, PurgeCursor, Purged,
    Record, RecordAges, RecordCounts, Result, Transactions, Upkeep, WaitPolicy,
};
use inbox_test_support::OneMessage;

/// What is wrong with the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mistake {
    None,
    LockTimeoutIsDuplicate,
    WaitsForAnHour,
    CommitStoresNothing,
    RollbackCommits,
    RollbackLeavesLock,
    EndedTransactionGoesUnnoticed,
    EarlyCommitIsCalledRollback,
    LostEffectIsCalledCommitted,
    TrustsCommitReply,
    ErrorHidesStoredEffects,
    /// The contract allows this.
    ErrorReportsStoredEffects,
    ClaimCommitsAlone,
    LooksBeforeInserting,
    DuplicateWhileInFlight,
    DuplicateBreaksTransaction,
    SecondClaimIsNew,
    GroupsIgnoreCase,
    BatchInOtherOrder,
    BatchIsLimited,
    BatchDropsFingerprints,
    PurgeIgnoresGroup,
    PurgeIgnoresAge,
    RecordsHaveConsumersTime,
    MissingTableIsDuplicate,
    SetupDeletesRecords,
    NameIsNotShown,
    GroupsNeedRecords,
    CountIgnoresGroup,
    AnswerIsText,
    ParkCommitsAlone,
    ParkIgnoresLeases,
    PayloadIsText,
    TakeDoesNotLease,
    InterruptedRunsAlone,
    TakeCountsAttempt,
    QuotasAreIgnored,
    LanesAreSorted,
    LanesAreCut,
    LanesRepeatTheirFirstPage,
    ReportsOnlyTakenLanes,
    ParkDropsNotes,
    ListOmitsNotes,
    OutcomeNeedsOwnClaim,
    OutcomeWithoutRecord,
    TokensAreNotCompared,
    SettleCommitsAlone,
    DiscardForgets,
    OldestIsNewest,
    OrderIsIgnored,
    RetryIgnoresRunning,
    AcquireLooksFirst,
    ForgetIgnoresPending,
    ParksInOrderOfIds,
    TakesBackwards,
    IgnoresLimitPerKey,
    ParksWithFirstDelay,
    SettlesBackwards,
    ListRepeatsItsFirstPage,
    LookUpOmitsToken,
    RenewalDoesNotExtend,
    ReleaseCountsAttempt,
    PurgeEndsAtKeptRecords,
    CursorDoesNotMove,
    PurgeNeedsCursors,
    AgesIgnoreGroup,
    OldestIsPending,
    SwapIgnoresText,
    SwapIgnoresTimeline,
    SwapLooksFirst,
    RedateIgnoresTime,
    RedateSkipsFingerprints,
    LookUpStopsEarly,
    WaitingCountsAsProcessed,
    FindsNothingProcessed,
    ReadIgnoresPrefix,
    TextIsTruncated,
    PurgeDeletesCheckpoints,
    RowsHaveConsumersTime,
    ReleaseStallsKey,
    EnqueuesInOrderOfIds,
    MismatchEndsBatch,
    EnqueuesRunningAgain,
    LocksInOrderOfBatch,
    BlockOnlyFails,
    BlockingCountsAsWaiting,
    UpdateIgnoresDelay,
    UpdateIgnoresLane,
    UpdateClearsNotes,
    RestoreRetries,
    DropsWhatDoesNotFit,
    ReplaceIgnoresDue,
    SettleIgnoresGroup,
    UpdateLooksFirst,
    TakeLooksAtFewRows,
    KeysAreCut,
    RenewalAddsToOldEnd,
    SettleDropsFingerprint,
    RetryIgnoresGroup,
    /// This and the next three are in the method with this name.
    IgnoresToken(&'static str),
    CutsDuration(&'static str),
    CutsError(&'static str),
    CutsBatch(&'static str),
    /// The contract allows this.
    ParksAfterFailedLease,
    /// Promises what the laws recommend, but has only the default methods.
    BreaksPromises,
    /// Promises every law, but has neither checkpoints nor ages.
    LacksWhatItPromises,
    /// Has only the required methods.
    HasNothingOptional,
    AgesNeedSetup,
    CountIgnoresAge,
    /// Breaks no law, because only the measurement uses this group. Its fixture cannot test purges.
    RefusesGroupOfTimings,
    KeepsNoPending,
    KeepsNoCheckpoints,
    HasNoAges,
    HasNoAnswers,
    ClaimPanics,
    SetupHangs,
}

type Memory = MemoryInbox<Vec<String>>;

/// Both the fixture and the store.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) memory: Memory,
    pub(crate) mistake: Mistake,
    is_set_up: Arc<AtomicBool>,
    /// How many seconds `find` subtracts from each record's time.
    shift: Arc<AtomicU64>,
    pub(crate) without_fingerprint: Arc<tokio::sync::Mutex<Vec<Key>>>,
}

impl Store {
    pub(crate) fn new(mistake: Mistake) -> Self {
        let wait = match mistake {
            Mistake::DuplicateWhileInFlight => WaitPolicy::DontWait,
            _ => WaitPolicy::Wait,
        };
        Self {
            memory: MemoryInbox::with_state(Vec::new()).with_wait(wait),
            mistake,
            is_set_up: Arc::default(),
            shift: Arc::default(),
            without_fingerprint: Arc::default(),
        }
    }

    pub(crate) fn shift_stored_times(&self, by: Duration) {
        self.shift.fetch_add(by.as_secs(), Ordering::Relaxed);
    }

    fn ensure_set_up(&self) -> Result<()> {
        if self.is_set_up.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Schema, "the table is missing; call `setup`"))
    }

    pub(crate) fn group(&self, group: &ConsumerGroup) -> Result<ConsumerGroup> {
        match self.mistake {
            Mistake::GroupsIgnoreCase => ConsumerGroup::new(group.as_str().to_lowercase()),
            Mistake::RefusesGroupOfTimings if group.as_str() == "timing" => {
                Err(Error::new(ErrorKind::Store, "the disk is full"))
            }
            _ => Ok(group.clone()),
        }
    }
}

pub(crate) struct Tx {
    /// `None` after the transaction has ended.
    open: Option<MemoryTx<Vec<String>>>,
    claimed: Vec<(ConsumerGroup, Delivery)>,
    has_failed_statement: bool,
    /// `commit` does not check this counter, so that the law `enqueue_failed` has a fault to find.
    enqueues: UnfinishedEnqueues,
}

impl Tx {
    pub(crate) fn open(&mut self) -> Result<&mut MemoryTx<Vec<String>>> {
        self.open.as_mut().ok_or_else(ended)
    }
}

fn ended() -> Error {
    Error::new(ErrorKind::TransactionEnded, "the transaction has ended")
}

#[async_trait]
impl Fixture for Store {
    type Store = Self;

    async fn connect(&self) -> Result<Self> {
        Ok(self.clone())
    }

    async fn write_effect(&self, _store: &Self, tx: &mut Tx, name: &str) -> Result<()> {
        if self.mistake == Mistake::LostEffectIsCalledCommitted && tx.open.is_none() {
            return Ok(());
        }
        let name = name.to_owned();
        tx.open()?.apply(|effects| effects.push(name));
        Ok(())
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        let count = |effects: &Vec<String>| effects.iter().filter(|effect| *effect == name).count();
        Ok(self.memory.state(count) as u64)
    }

    fn cannot(&self, law: Law) -> Option<String> {
        (self.mistake == Mistake::RefusesGroupOfTimings && law == Law::Purge).then(|| "records expire".into())
    }

    fn promises(&self, _: Law) -> bool {
        matches!(
            self.mistake,
            Mistake::BreaksPromises | Mistake::LacksWhatItPromises | Mistake::LocksInOrderOfBatch
        )
    }

    async fn advance_clock(&self, _store: &Self, by: Duration) -> Result<()> {
        if self.mistake != Mistake::RecordsHaveConsumersTime {
            self.memory.advance_clock(by);
        }
        Ok(())
    }

    async fn fail_statement(&self, _store: &Self, tx: &mut Tx) -> Result<bool> {
        tx.has_failed_statement = true;
        Ok(true)
    }

    async fn end_in_handler(&self, _store: &Self, tx: &mut Tx) -> Result<bool> {
        let open = tx.open.take().ok_or_else(ended)?;
        self.memory.commit(open).await?;
        Ok(true)
    }

    async fn make_older(&self) -> Result<Option<Key>> {
        let key = Key::new(ConsumerGroup::new("older")?, MessageId::new("old")?);
        let mut tx = self.memory.begin().await?;
        let _new = self.memory.try_claim(&mut tx, key.group(), key.id().into()).await?;
        self.memory.commit(tx).await?;
        Ok(Some(key))
    }

    async fn connect_named(&self, name: &str) -> Option<Result<Self>> {
        Some(match self.mistake {
            Mistake::NameIsNotShown => Err(Error::new(ErrorKind::InvalidInput, "invalid table name")),
            _ => Err(Error::invalid("table name", name, "this store rejects all names")),
        })
    }
}

#[async_trait]
impl InboxStore for Store {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let (memory, group) = (&self.memory, &self.group(group)?);
        match self.ensure_set_up() {
            Err(_) if self.mistake == Mistake::MissingTableIsDuplicate => {
                return Ok(Claim::Duplicate(Processed::default()));
            }
            is_set_up => is_set_up?,
        }
        let claimed = (group.clone(), delivery);
        match self.mistake {
            Mistake::LockTimeoutIsDuplicate => {
                let claim = tokio::time::timeout(self.longest_wait(), memory.try_claim(tx.open()?, group, delivery));
                return claim.await.unwrap_or(Ok(Claim::Duplicate(Processed::default())));
            }
            Mistake::ClaimPanics => panic!("a bug in the store"),
            Mistake::ClaimCommitsAlone => {
                let mut own = memory.begin().await?;
                let claim = memory.try_claim(&mut own, group, delivery).await?;
                memory.commit(own).await?;
                return Ok(claim);
            }
            Mistake::LooksBeforeInserting => {
                let found = memory.find(&Key::new(group.clone(), delivery.id())).await?;
                if found.is_none() && !tx.claimed.contains(&claimed) {
                    tx.claimed.push(claimed);
                    return Ok(Claim::New);
                }
            }
            Mistake::SecondClaimIsNew if tx.claimed.contains(&claimed) => return Ok(Claim::New),
            _ => tx.claimed.push(claimed),
        }
        let claim = memory.try_claim(tx.open()?, group, delivery).await?;
        match self.mistake {
            Mistake::DuplicateWhileInFlight if claim.is_in_flight() => Ok(Claim::Duplicate(Processed::default())),
            Mistake::DuplicateBreaksTransaction if claim.is_duplicate() => {
                tx.open = None;
                Ok(claim)
            }
            _ => Ok(claim),
        }
    }

    async fn try_claim_batch(&self, tx: &mut Tx, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        if self.mistake == Mistake::BatchIsLimited && deliveries.len() > 999 {
            return Err(Error::new(ErrorKind::Store, "too many parameters"));
        }
        let mut claims = Vec::new();
        for &delivery in deliveries {
            let delivery = match self.mistake {
                Mistake::BatchDropsFingerprints => Delivery::new(delivery.id()),
                _ => delivery,
            };
            claims.push(self.try_claim(tx, group, delivery).await?);
        }
        if self.mistake == Mistake::BatchInOtherOrder {
            claims.reverse();
        }
        Ok(claims)
    }

    async fn write_answer(&self, tx: &mut Tx, key: &Key, answer: &[u8]) -> Result<()> {
        let text = String::from_utf8_lossy(answer);
        let answer = match self.mistake {
            Mistake::AnswerIsText => text.as_bytes(),
            _ => answer,
        };
        self.memory.write_answer(tx.open()?, key, answer).await
    }

    async fn write_outcome(&self, tx: &mut Tx, key: &Key, outcome: &[u8]) -> Result<()> {
        match self.mistake {
            Mistake::OutcomeNeedsOwnClaim if tx.claimed.is_empty() => Ok(()),
            Mistake::OutcomeWithoutRecord => self.write_answer(tx, key, outcome).await,
            _ => self.memory.write_outcome(tx.open()?, key, outcome).await,
        }
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        match self.mistake {
            Mistake::HasNoAnswers | Mistake::HasNothingOptional => {
                Err(Error::new(ErrorKind::Unsupported, "no answers"))
            }
            _ => self.memory.find_answer(key).await,
        }
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        let lacking = [
            Mistake::KeepsNoCheckpoints,
            Mistake::LacksWhatItPromises,
            Mistake::HasNothingOptional,
        ];
        (!lacking.contains(&self.mistake)).then_some(self)
    }
}

#[async_trait]
impl Transactions for Store {
    async fn begin(&self) -> Result<Tx> {
        Ok(Tx {
            open: Some(self.memory.begin().await?),
            claimed: Vec::new(),
            has_failed_statement: false,
            enqueues: UnfinishedEnqueues::default(),
        })
    }

    async fn commit(&self, mut tx: Tx) -> Result<()> {
        let Some(mut open) = tx.open else {
            return match self.mistake {
                Mistake::EndedTransactionGoesUnnoticed => Ok(()),
                Mistake::EarlyCommitIsCalledRollback => Err(ended().with_early_end(EarlyEnd::RolledBack)),
                _ => Err(ended().with_early_end(EarlyEnd::Committed)),
            };
        };
        match self.mistake {
            Mistake::CommitStoresNothing => return Ok(()),
            Mistake::TrustsCommitReply if tx.has_failed_statement => return Ok(()),
            Mistake::ErrorHidesStoredEffects if tx.has_failed_statement => {
                return self.memory.commit(open).await.and(Err(ended()));
            }
            Mistake::ErrorReportsStoredEffects if tx.has_failed_statement => {
                return self.memory.commit(open).await.and(Err(ended().with_possible_effects()));
            }
            Mistake::LooksBeforeInserting => {
                for (group, delivery) in tx.claimed.drain(..) {
                    let _ignored = self.memory.try_claim(&mut open, &group, delivery).await?;
                }
            }
            _ => {}
        }
        self.memory.commit(open).await
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        let open = tx.open.ok_or_else(ended)?;
        match self.mistake {
            Mistake::RollbackCommits => self.memory.commit(open).await,
            Mistake::RollbackLeavesLock => {
                std::mem::forget(open);
                Ok(())
            }
            _ => self.memory.rollback(open).await,
        }
    }

    fn longest_wait(&self) -> Duration {
        match self.mistake {
            Mistake::WaitsForAnHour => Duration::from_secs(60 * 60),
            Mistake::LockTimeoutIsDuplicate => Duration::from_secs(30),
            // Keeps the `handover` test short.
            Mistake::HasNothingOptional => Duration::from_secs(1),
            _ => self.memory.longest_wait(),
        }
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut Tx) -> Option<&'t mut UnfinishedEnqueues> {
        Some(&mut tx.enqueues)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = Tx>> {
        (!matches!(self.mistake, Mistake::KeepsNoPending | Mistake::HasNothingOptional)).then_some(self)
    }

    async fn enqueue_batch(
        &self,
        tx: &mut Tx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        if self.mistake == Mistake::BatchIsLimited && messages.len() > 999 {
            return Err(Error::new(ErrorKind::Store, "too many parameters"));
        }
        let mut places: Vec<usize> = (0..messages.len()).collect();
        if self.mistake == Mistake::EnqueuesInOrderOfIds {
            places.sort_by_key(|&place| messages[place].0.message.id);
        }
        let mut answers = vec![Ok(Enqueued::New); messages.len()];
        for place in places {
            let (message, delay) = messages[place];
            let found = self.memory.find_pending(&message.key()).await?;
            if self.mistake == Mistake::EnqueuesRunningAgain
                && found.is_some_and(|row| row.state == PendingState::Running)
            {
                continue;
            }
            answers[place] = match self.enqueue(tx, message, delay).await {
                Err(error)
                    if error.kind() != ErrorKind::PayloadMismatch || self.mistake == Mistake::MismatchEndsBatch =>
                {
                    return Err(error);
                }
                answer => answer,
            };
        }
        Ok(answers)
    }
}

#[async_trait]
impl Upkeep for Store {
    async fn setup(&self) -> Result<()> {
        match self.mistake {
            Mistake::SetupHangs => std::future::pending().await,
            Mistake::SetupDeletesRecords => drop(self.memory.purge(&Purge::everything()).await?),
            _ => {}
        }
        self.is_set_up.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn check(&self) -> Result<Health> {
        let mut health = Health::new();
        if !self.is_set_up.load(Ordering::Relaxed) {
            health.fault("the table is missing", "call `setup`");
        }
        Ok(health)
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let key = Key::new(self.group(key.group())?, key.id());
        let Some(mut record) = self.memory.find(&key).await? else {
            return Ok(None);
        };
        let shift = Duration::from_secs(self.shift.load(Ordering::Relaxed));
        record.processed_at = record.processed_at.map(|at| at - shift);
        if self.without_fingerprint.lock().await.contains(&key) {
            record.fingerprint = None;
        }
        Ok(Some(record))
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        if self.mistake == Mistake::ForgetIgnoresPending {
            self.memory.discard(key).await?;
        }
        self.memory.forget(key).await
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        let mut purge = purge.clone();
        let empty_step = Purged::new(0, true).continued_at(PurgeCursor { time: 0, position: 0 });
        let group = purge.group.clone().unwrap_or(ConsumerGroup::new("any")?);
        let is_crowded = self.memory.count_pending(&group).await?.dead >= purge.step.get().into();
        match self.mistake {
            // The laws must accept a step that only moves the cursor.
            Mistake::None if purge.follows_cursors && purge.cursor.is_none() => return Ok(empty_step),
            Mistake::PurgeNeedsCursors if purge.cursor.is_none() => return Ok(empty_step),
            Mistake::CursorDoesNotMove if is_crowded => return Ok(empty_step),
            Mistake::PurgeEndsAtKeptRecords if is_crowded => return Ok(Purged::default()),
            Mistake::PurgeDeletesCheckpoints => {
                Inbox::new(self.memory.clone(), group.as_str())?
                    .reset_checkpoints()
                    .await?;
            }
            Mistake::PurgeIgnoresGroup => purge.group = None,
            Mistake::PurgeIgnoresAge => purge.older_than = Duration::ZERO,
            _ => {}
        }
        self.memory.purge(&purge).await
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        let mut ages = self.memory.record_ages(group).await?;
        match self.mistake {
            Mistake::HasNoAges | Mistake::LacksWhatItPromises | Mistake::HasNothingOptional => {
                return Err(Error::new(ErrorKind::Unsupported, "no ages"));
            }
            Mistake::AgesNeedSetup if self.ensure_set_up().is_err() => {
                return Err(Error::new(ErrorKind::Unsupported, "no index"));
            }
            Mistake::AgesIgnoreGroup => {
                for group in self.memory.groups().await? {
                    ages.oldest = ages.oldest.max(self.memory.record_ages(&group).await?.oldest);
                }
            }
            Mistake::OldestIsPending => ages.oldest = ages.oldest.max(ages.newest),
            _ => {}
        }
        Ok(ages)
    }

    async fn count_old(&self, group: &ConsumerGroup, _: Duration) -> Result<u64> {
        match self.mistake {
            Mistake::CountIgnoresAge => self.memory.count_old(group, Duration::ZERO).await,
            _ => Err(Error::new(ErrorKind::Unsupported, "cannot count")),
        }
    }

    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        if self.mistake == Mistake::HasNothingOptional {
            return Err(Error::new(ErrorKind::Unsupported, "no groups"));
        }
        self.ensure_set_up()?;
        let mut groups = self.memory.groups().await?;
        if self.mistake == Mistake::GroupsNeedRecords {
            groups.retain(|group| group.as_str() != "leased");
        }
        Ok(groups)
    }

    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        self.ensure_set_up()?;
        let mut counts = self.memory.count_records(group).await?;
        if self.mistake == Mistake::CountIgnoresGroup {
            for group in self.memory.groups().await? {
                counts.total += self.memory.count_records(&group).await?.total;
            }
        }
        Ok(counts)
    }
}
