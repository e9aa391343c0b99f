//! An in-memory store that can fail, and other helpers for the tests.

use std::collections::VecDeque;
use std::error::Error as StdError;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use inbox_consumer::{BrokerEvent, Consumer, MemoryBroker};
use inbox_core::store::Due;
use inbox_core::store::UnfinishedEnqueues;
use inbox_core::store::internal::OfferSlot;
use inbox_core::{
    Acquired, BoxError, CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, EarlyEnd, Error,
    ErrorKind, Inbox, InboxStore, Key, Lease, MemoryInbox, MemoryTx, Message, MessageId, Pending, PendingChange,
    PendingCounts, PendingMessage, PendingState, Result, Revision, Take, Taken, Transactions, Update, async_trait,
};
use tokio::sync::{Notify, RwLock};

/// The payloads of the messages whose effects are committed, in order.
pub(crate) type Effects = Vec<String>;
pub(crate) type Tx = MemoryTx<Effects>;

/// An in-memory store that can be unavailable, and whose commits can fail.
#[derive(Clone)]
#[allow(clippy::struct_excessive_bools, reason = "the capabilities are independent")]
pub(crate) struct Store {
    pub(crate) memory: MemoryInbox<Effects>,
    is_down: Arc<AtomicBool>,
    /// If set, every call fails with this error.
    error: Arc<Mutex<Option<ErrorKind>>>,
    /// The number of transactions that a handler has committed itself, and that the consumer has not ended yet.
    ended: Arc<AtomicU32>,
    /// The results of the next commits. Later commits succeed.
    commits: Arc<Mutex<VecDeque<Commit>>>,
    keeps_pending: bool,
    pub(crate) counts_enqueues: bool,
    keeps_checkpoints: bool,
    /// Whether `redate_record` changes records that have a fingerprint.
    pub(crate) can_redate: bool,
    /// The number of calls to `may_have_records`.
    pub(crate) lookups: Arc<AtomicU32>,
    /// Stands for the commits of other processes.
    pub(crate) notifications: Arc<Notify>,
    /// Takes offers for the first consumer that listens.
    pub(crate) offers: Arc<OnceLock<Arc<OfferSlot>>>,
    /// The number of messages in each answer to a take.
    pub(crate) takes: Arc<Mutex<Vec<usize>>>,
    /// The id and the lane of each message that a take has returned.
    pub(crate) leased: Arc<Mutex<Vec<(MessageId, String)>>>,
    /// Every update of a leased message.
    pub(crate) updates: Arc<Mutex<Vec<Update>>>,
    /// How long a take needs for each message that it asks for, and a count for each one that waits.
    pub(crate) time_per_message: Arc<Mutex<Duration>>,
    /// How many counts of pending messages have begun.
    pub(crate) counts: Arc<AtomicU32>,
    /// If set, beginning and committing take this long each, and transactions can begin early.
    pub(crate) latency: Option<Duration>,
    /// If set, a commit can begin the next transaction. It counts how often that happens.
    pub(crate) chained: Option<Arc<AtomicU32>>,
    /// The number of transactions that were neither committed nor rolled back.
    pub(crate) open: Arc<AtomicU32>,
    /// Whether the database user lacks the privileges to settle and acquire.
    pub(crate) denies_leases: Arc<AtomicBool>,
    /// The messages whose records are reported as unfinished until they are parked.
    pub(crate) unfinished: Arc<Mutex<Vec<MessageId>>>,
    /// What the store says about a transaction that a handler has ended.
    pub(crate) early_end: Option<EarlyEnd>,
    /// Claims wait while a test has the lock for writing.
    pub(crate) table: Arc<RwLock<()>>,
    /// If set, a claim that has waited this long fails.
    pub(crate) lock_timeout: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Commit {
    Succeeds,
    /// The commit succeeds, but the answer is lost.
    IsUnknown,
    Fails(ErrorKind),
    Hangs,
}

impl Store {
    pub(crate) fn new() -> Self {
        Self {
            memory: MemoryInbox::with_state(Effects::new()),
            is_down: Arc::default(),
            error: Arc::default(),
            ended: Arc::default(),
            commits: Arc::default(),
            keeps_pending: true,
            counts_enqueues: true,
            keeps_checkpoints: false,
            can_redate: true,
            lookups: Arc::default(),
            notifications: Arc::default(),
            offers: Arc::default(),
            takes: Arc::default(),
            leased: Arc::default(),
            updates: Arc::default(),
            time_per_message: Arc::default(),
            counts: Arc::default(),
            latency: None,
            chained: None,
            open: Arc::default(),
            denies_leases: Arc::default(),
            unfinished: Arc::default(),
            early_end: None,
            table: Arc::default(),
            lock_timeout: None,
        }
    }

    /// Creates a store that does not keep pending messages.
    pub(crate) fn without_pending() -> Self {
        Self {
            keeps_pending: false,
            ..Self::new()
        }
    }

    /// Creates a store that keeps checkpoints and can redate records, as all built-in stores do.
    pub(crate) fn with_checkpoints() -> Self {
        Self {
            keeps_checkpoints: true,
            ..Self::new()
        }
    }

    pub(crate) fn set_down(&self, is_down: bool) {
        self.is_down.store(is_down, Ordering::Relaxed);
    }

    pub(crate) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    pub(crate) fn fail_with(&self, kind: impl Into<Option<ErrorKind>>) {
        *self.error.lock().unwrap() = kind.into();
    }

    /// Simulates a raw `COMMIT` in a handler. The store detects it at the end of the transaction.
    pub(crate) async fn commit_in_handler(&self, tx: &mut Tx) {
        let own = std::mem::replace(tx, self.memory.begin().await.unwrap());
        self.memory.commit(own).await.unwrap();
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    /// Simulates a raw `ROLLBACK` in a handler.
    pub(crate) async fn roll_back_in_handler(&self, tx: &mut Tx) {
        *tx = self.memory.begin().await.unwrap();
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn next_commits(&self, commits: impl IntoIterator<Item = Commit>) {
        self.commits.lock().unwrap().extend(commits);
    }

    pub(crate) fn effects(&self) -> Effects {
        self.memory.state(Clone::clone)
    }

    async fn round_trip(&self) {
        if let Some(latency) = self.latency {
            tokio::time::sleep(latency).await;
        }
    }

    async fn work_on(&self, messages: u32) {
        let time = *self.time_per_message.lock().unwrap() * messages;
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
    }

    fn allowed(&self) -> Result<&MemoryInbox<Effects>> {
        if self.denies_leases.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Denied, "test: permission denied"));
        }
        self.up()
    }

    fn up(&self) -> Result<&MemoryInbox<Effects>> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Unavailable, "test: the store is unavailable"));
        }
        if let Some(kind) = *self.error.lock().unwrap() {
            return Err(Error::new(kind, "test: the store failed"));
        }
        Ok(&self.memory)
    }
}

#[async_trait]
impl InboxStore for Store {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let claiming = async {
            let _table = self.table.read().await;
            self.up()?.try_claim(tx, group, delivery).await
        };
        let answer = tokio::time::timeout(self.lock_timeout.unwrap_or(Duration::MAX), claiming).await;
        let mut claim = answer.map_err(|_| Error::new(ErrorKind::Busy, "test: lock timeout"))??;
        if let Claim::Duplicate(record) = &mut claim {
            record.is_unfinished = self.unfinished.lock().unwrap().contains(&delivery.id());
        }
        Ok(claim)
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        self.keeps_checkpoints.then_some(self)
    }
}

#[async_trait]
impl Checkpoints for Store {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        self.up()?.read_checkpoints(group, prefix).await
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        self.up()?.swap_checkpoint(group, swap).await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.round_trip().await;
        if !self.can_redate {
            return Ok(None);
        }
        self.up()?.redate_record(key, expected, new).await
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        self.up()?.may_have_records(group, ids).await
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        self.up()?.has_processed_messages(group).await
    }
}

#[async_trait]
impl Transactions for Store {
    async fn begin(&self) -> Result<Tx> {
        self.round_trip().await;
        let tx = self.up()?.begin().await?;
        self.open.fetch_add(1, Ordering::Relaxed);
        Ok(tx)
    }

    fn pool_size(&self) -> Option<usize> {
        Some(10)
    }

    fn can_begin_early(&self) -> bool {
        self.latency.is_some()
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        self.round_trip().await;
        self.open.fetch_sub(1, Ordering::Relaxed);
        let next = self.commits.lock().unwrap().pop_front();
        match next.unwrap_or(Commit::Succeeds) {
            Commit::Succeeds => self.up()?.commit(tx).await,
            Commit::IsUnknown => {
                self.up()?.commit(tx).await?;
                Err(Error::new(
                    ErrorKind::OutcomeUnknown,
                    "test: the answer to the commit was lost",
                ))
            }
            Commit::Fails(kind) => Err(Error::new(kind, "test: the commit failed")),
            Commit::Hangs => std::future::pending().await,
        }
    }

    async fn commit_and_chain(&self, tx: Tx, _: Duration) -> Result<Option<Tx>> {
        self.commit(tx).await?;
        let Some(chained) = &self.chained else { return Ok(None) };
        chained.fetch_add(1, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        self.memory.begin().await.map(Some)
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        self.open.fetch_sub(1, Ordering::Relaxed);
        let ended = self
            .ended
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |ended| ended.checked_sub(1));
        if ended.is_ok() {
            let error = Error::new(ErrorKind::TransactionEnded, "the handler has ended the transaction");
            return Err(self.early_end.into_iter().fold(error, Error::with_early_end));
        }
        self.up()?.rollback(tx).await
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error.downcast_ref::<DriverError>().map(|driver| driver.0)
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut Tx) -> Option<&'t mut UnfinishedEnqueues> {
        self.memory.unfinished_enqueues(tx).filter(|_| self.counts_enqueues)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = Tx>> {
        self.keeps_pending.then_some(self)
    }
}

#[async_trait]
impl Pending for Store {
    async fn park_batch(&self, tx: &mut Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let mut parked = Vec::new();
        for &(message, delay) in messages {
            if message.message.payload.ends_with(b"huge") {
                return Err(Error::new(ErrorKind::InvalidInput, "test: the message is too large"));
            }
            self.unfinished.lock().unwrap().retain(|id| *id != message.message.id);
            parked.extend(self.up()?.park_batch(tx, &[(message, delay)]).await?);
        }
        Ok(parked)
    }

    async fn take_batch(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
        self.work_on(take.limit).await;
        let taken = self.up()?.take_batch(group, take).await?;
        self.takes.lock().unwrap().push(taken.messages.len());
        let leased = taken.messages.iter().map(|job| (job.message.id, job.lane.clone()));
        self.leased.lock().unwrap().extend(leased);
        Ok(taken)
    }

    async fn settle_batch(
        &self,
        tx: &mut Tx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        self.allowed()?.settle_batch(tx, group, leases).await
    }

    async fn update_batch(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        self.updates.lock().unwrap().extend_from_slice(updates);
        self.up()?.update_batch(group, updates).await
    }

    async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        self.up()?.lanes(group, before, limit).await
    }

    async fn replace(
        &self,
        tx: &mut Tx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        self.up()?.replace(tx, key, new).await
    }

    async fn listen(&self, _: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
        self.offers.get_or_init(|| OfferSlot::current().unwrap_or_default());
        loop {
            self.notifications.notified().await;
            self.up()?;
            wake();
        }
    }

    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        self.allowed()?.acquire(key, lease).await
    }

    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        self.up()?.renew_batch(group, leases, duration).await
    }

    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        self.up()?.change_batch(group, change, messages).await
    }

    async fn blocked_keys(&self, tx: &mut Tx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        self.up()?.blocked_keys(tx, group, keys).await
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        self.up()?.find_pending(key).await
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        self.up()?.list_pending(group, state, after, limit).await
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        self.counts.fetch_add(1, Ordering::Relaxed);
        let counts = self.up()?.count_pending(group).await?;
        self.work_on(counts.waiting.try_into().unwrap()).await;
        Ok(counts)
    }
}

/// A driver error in a handler's own statement.
#[derive(Debug)]
pub(crate) struct DriverError(pub(crate) ErrorKind);

impl fmt::Display for DriverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "driver: {}", self.0)
    }
}

impl StdError for DriverError {}

/// A broker, and the inbox of the group `billing`.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) broker: MemoryBroker,
    pub(crate) inbox: Inbox<Store>,
}

impl Setup {
    pub(crate) fn new() -> Self {
        Self::with(Store::new())
    }

    pub(crate) fn with(store: Store) -> Self {
        Self {
            broker: MemoryBroker::with_ack_deadline(Duration::from_secs(30)),
            inbox: Inbox::new(store, "billing").unwrap(),
        }
    }

    /// Publishes a message for each id, with the id as its payload.
    pub(crate) fn publish<I: AsRef<str>>(&self, ids: impl IntoIterator<Item = I>) {
        for id in ids {
            self.broker.publish("orders", id.as_ref(), id.as_ref());
        }
    }

    /// Returns how often the broker has delivered the message at this position.
    pub(crate) fn deliveries(&self, position: usize) -> usize {
        let events = self.broker.events();
        let delivered =
            |event: &&(usize, BrokerEvent)| event.0 == position && matches!(event.1, BrokerEvent::Delivered(_));
        events.iter().filter(delivered).count()
    }

    /// Creates a consumer that stops when each message is processed or a dead letter.
    pub(crate) fn consumer(&self) -> Consumer<MemoryBroker, Store> {
        let setup = self.clone();
        Consumer::new(self.broker.clone(), self.inbox.clone()).until(async move { setup.done().await })
    }

    /// Creates a consumer that stops after a second, because a message without a route waits for good.
    pub(crate) fn brief_consumer(&self) -> Consumer<MemoryBroker, Store> {
        self.consumer().until(tokio::time::sleep(Duration::from_secs(1)))
    }

    /// Waits until every message is processed or a dead letter.
    pub(crate) async fn done(&self) {
        loop {
            self.broker.drained().await;
            let pending = self.pending().await;
            if self.broker.unacknowledged() == 0 && pending.waiting + pending.running == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) fn store(&self) -> &Store {
        self.inbox.store()
    }

    pub(crate) async fn pending(&self) -> PendingCounts {
        let group = self.inbox.group();
        self.store().memory.count_pending(group).await.unwrap()
    }

    /// Returns an inbox on the same data that has all of an operator's methods, and never fails.
    pub(crate) fn operator(&self) -> Inbox<MemoryInbox<Effects>> {
        Inbox::new(self.store().memory.clone(), self.inbox.group().clone()).unwrap()
    }

    /// Retries a dead letter, and confirms that its effects were checked.
    pub(crate) async fn retry_confirmed(&self, id: MessageId) {
        let operator = self.operator();
        let selection = operator.select_ids(&[id]).await.unwrap().effects_checked();
        let retried = operator.apply(PendingChange::Retry, &selection, |_| ()).await;
        assert_eq!(retried.unwrap().len(), 1);
    }

    pub(crate) async fn find(&self, id: &str) -> Option<PendingMessage> {
        let key = Key::new(self.inbox.group().clone(), MessageId::new(id).unwrap());
        self.store().memory.find_pending(&key).await.unwrap()
    }
}

/// Writes the effect of a message.
pub(crate) fn write(tx: &mut Tx, message: &Message) {
    let payload = String::from_utf8(message.payload.clone()).unwrap();
    tx.apply(move |effects| effects.push(payload));
}

/// Handles a message, and fails if its payload begins with `bad`.
pub(crate) async fn handle(tx: &mut Tx, message: &Message) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    write(tx, message);
    if message.payload.starts_with(b"bad") {
        return Err("test failure".into());
    }
    Ok(())
}
