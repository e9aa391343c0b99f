//! [`MemoryInbox`], an in-memory store for unit tests.

mod checkpoints;
mod pending;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::pending::Row;
use crate::claim::{Claim, InFlight, Processed, WaitPolicy};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Delivery, Fingerprint, Key};
use crate::store::types::{Health, Purge, Purged, Record, RecordAges, RecordCounts, UnfinishedEnqueues};
use crate::store::{Checkpoints, InboxStore, Pending, Transactions, Upkeep};

/// An in-memory store for unit tests. It supports transactions, rollbacks, and claims that wait for each other.
///
/// It passes the same conformance suite as the database stores. Do not use it in production: the records are lost when
/// the last clone of the store is dropped.
///
/// `W` is the application state that handlers modify in place of database tables. [`MemoryTx::apply`] queues a change,
/// which is applied when the transaction commits.
///
/// ```
/// use inbox_core::{Inbox, MemoryInbox, MessageId, Outcome};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
/// let inbox = Inbox::new(MemoryInbox::with_state(0), "counting")?;
/// let id = MessageId::new("tick-1")?;
/// let outcome = inbox.process(id, async |tx| {
///     tx.apply(|ticks| *ticks += 1);
///     Ok::<_, inbox_core::Error>("counted")
/// }).await?;
/// assert_eq!(outcome, Outcome::Processed("counted"));
/// assert_eq!(inbox.store().state(|ticks| *ticks), 1);
/// # Ok(()) }
/// ```
pub struct MemoryInbox<W = ()> {
    shared: Arc<Shared<W>>,
    wait: WaitPolicy,
}

struct Shared<W> {
    state: Mutex<State>,
    /// The application state that handlers modify. It is kept outside `State` so that `State` is not generic over `W`
    /// and is compiled only once. Lock order: `state` first, then `value`.
    value: Mutex<W>,
    /// Notified whenever a transaction ends, to wake the tasks that are waiting for its locks.
    tx_ended: Notify,
}

#[derive(Clone)]
struct State {
    records: HashMap<Key, Processed>,
    answers: HashMap<Key, Vec<u8>>,
    pending: BTreeMap<Key, Row>,
    checkpoints: HashMap<ConsumerGroup, BTreeMap<String, String>>,
    /// The last fencing token issued for a lease.
    last_token: i64,
    /// The last queue position assigned to a pending message.
    last_position: u64,
    in_flight: HashMap<Key, TxNumber>,
    /// The locks that `Pending::replace` takes: for each message, the open transaction that is replacing it. We cannot
    /// use the row's own lock, `Row::locked_by`, because `replace` can also create a row that does not exist yet.
    replacing: HashMap<Key, TxNumber>,
    /// Maps each waiting transaction to the one that it waits for. A cycle is a deadlock.
    waiting: HashMap<TxNumber, TxNumber>,
    last_tx: TxNumber,
    /// The origin of the store's clock, from when the store was created or `set_clock` was last called. The clock
    /// advances from there with tokio's clock, which tests can pause.
    created: (SystemTime, Instant),
    clock_ahead: Duration,
}

type TxNumber = u64;

/// The transaction number for operations outside a transaction. They hold no locks, so nothing ever waits for them.
const NO_TX: TxNumber = 0;

type Effect<W> = Box<dyn FnOnce(&mut W) + Send>;

impl MemoryInbox {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::with_state(())
    }
}

impl Default for MemoryInbox {
    fn default() -> Self {
        Self::new()
    }
}

impl<W: Send + 'static> MemoryInbox<W> {
    /// Creates an empty store with a value for handlers to change.
    pub fn with_state(state: W) -> Self {
        Self {
            shared: Arc::new(Shared {
                state: Mutex::new(State {
                    records: HashMap::new(),
                    answers: HashMap::new(),
                    pending: BTreeMap::new(),
                    checkpoints: HashMap::new(),
                    last_token: 0,
                    last_position: 0,
                    in_flight: HashMap::new(),
                    replacing: HashMap::new(),
                    waiting: HashMap::new(),
                    last_tx: 0,
                    created: (SystemTime::now(), Instant::now()),
                    clock_ahead: Duration::ZERO,
                }),
                value: Mutex::new(state),
                tx_ended: Notify::new(),
            }),
            wait: WaitPolicy::Wait,
        }
    }

    /// Sets what a claim does if another transaction has claimed the message. In a batch, the policy applies to each
    /// message.
    #[must_use]
    pub fn with_wait(mut self, wait: WaitPolicy) -> Self {
        self.wait = wait;
        self
    }

    /// Passes the committed value to `inspect`, and returns the result.
    pub fn state<T>(&self, inspect: impl FnOnce(&W) -> T) -> T {
        inspect(&self.shared.value())
    }

    /// Moves the store's clock forward, so that retention tests do not have to wait.
    pub fn advance_clock(&self, by: Duration) {
        let mut state = self.shared.lock();
        state.clock_ahead = state.clock_ahead.saturating_add(by);
    }

    /// Returns an independent copy of the store, with the same clock and all committed data. Simulation tests pass it
    /// to [`restore`](Self::restore).
    #[doc(hidden)]
    #[must_use]
    pub fn backup(&self) -> Self
    where
        W: Clone,
    {
        let original = self.shared.lock();
        let mut state = original.clone();
        let value = Mutex::new(self.shared.value().clone());
        (state.in_flight, state.replacing, state.waiting) = Default::default();
        state.pending.values_mut().for_each(|row| row.locked_by = None);
        let state = Mutex::new(state);
        let tx_ended = Notify::new();
        Self {
            shared: Arc::new(Shared { state, value, tx_ended }),
            wait: self.wait,
        }
    }

    /// Replaces all stored data with the contents of a [backup](Self::backup), leaving the clock unchanged. No
    /// transaction may be open.
    #[doc(hidden)]
    pub fn restore(&self, backup: &Self)
    where
        W: Clone,
    {
        let old = backup.shared.lock().clone();
        let mut state = self.shared.lock();
        state.records = old.records;
        state.answers = old.answers;
        state.pending = old.pending;
        state.checkpoints = old.checkpoints;
        self.shared.value().clone_from(&backup.shared.value());
    }

    /// Sets the store's clock to `time`, which may be in the past. Used by simulation tests.
    #[doc(hidden)]
    pub fn set_clock(&self, time: SystemTime) {
        let mut state = self.shared.lock();
        state.created = (time, Instant::now());
        state.clock_ahead = Duration::ZERO;
    }

    /// Calls `attempt` until it succeeds. `attempt` returns `Err` with the number of the transaction that blocks it,
    /// and is called again whenever a transaction ends. Returns an error if waiting would deadlock.
    async fn wait_for<T>(
        &self,
        waiter: TxNumber,
        mut attempt: impl FnMut(&mut State) -> Result<T, TxNumber>,
    ) -> Result<T> {
        loop {
            // Subscribe before checking, so that no notification is missed.
            let tx_ended = self.shared.tx_ended.notified();
            let _waiting = {
                let mut state = self.shared.lock();
                match attempt(&mut state) {
                    Ok(value) => return Ok(value),
                    Err(holder) => state.wait(&self.shared, waiter, holder)?,
                }
            };
            tx_ended.await;
        }
    }

    /// Returns an error if another store began `tx`.
    fn check_owner(&self, tx: &MemoryTx<W>) -> Result<()> {
        if Arc::ptr_eq(&self.shared, &tx.shared) {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::InvalidInput,
            "this transaction was begun by a different MemoryInbox; use that MemoryInbox or a clone of it",
        ))
    }

    async fn claim(&self, tx: &mut MemoryTx<W>, key: &Key, fingerprint: Option<Fingerprint>) -> Result<Claim> {
        self.check_owner(tx)?;
        let in_flight = Claim::InFlight(InFlight::new());
        let claim = self.wait_for(tx.number, |state| match state.claim(tx, key, fingerprint) {
            Err(_) if self.wait == WaitPolicy::DontWait => Ok(in_flight.clone()),
            claim => claim,
        });
        match self.wait {
            WaitPolicy::Wait | WaitPolicy::DontWait => claim.await,
            WaitPolicy::AtMost(max_wait) => {
                let claim = tokio::time::timeout(max_wait, claim).await;
                claim.unwrap_or(Ok(in_flight))
            }
        }
    }
}

impl<W> Shared<W> {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Ignore lock poisoning. Only a test's own closure can panic while the lock is held, and that test fails
        // anyway.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn value(&self) -> MutexGuard<'_, W> {
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn now(&self) -> SystemTime {
        let (time, since) = self.created;
        let passed = since.elapsed().saturating_add(self.clock_ahead);
        time.checked_add(passed).unwrap_or(time)
    }

    /// Claims `key`, or returns the open transaction that has claimed it.
    fn claim<W>(
        &mut self,
        tx: &mut MemoryTx<W>,
        key: &Key,
        fingerprint: Option<Fingerprint>,
    ) -> Result<Claim, TxNumber> {
        if let Some(processed) = self.records.get(key).or_else(|| tx.claimed.get(key)) {
            return Ok(Claim::Duplicate(*processed));
        }
        let processed = Processed::new(Some(self.now()), fingerprint);
        match self.in_flight.entry(key.clone()) {
            Entry::Vacant(free) => {
                free.insert(tx.number);
                tx.claimed.insert(key.clone(), processed);
                Ok(Claim::New)
            }
            Entry::Occupied(taken) => Err(*taken.get()),
        }
    }

    /// Registers that `waiter` waits for `holder`. Returns an error if that would be a deadlock.
    fn wait<'s, W>(&mut self, shared: &'s Shared<W>, waiter: TxNumber, holder: TxNumber) -> Result<Waiting<'s, W>> {
        let mut next = Some(holder);
        while let Some(number) = next {
            if number == waiter {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    "deadlock: two transactions wait for each other's messages; run the transaction again, or claim \
                     the messages as a batch, which locks them in order",
                ));
            }
            next = self.waiting.get(&number).copied();
        }
        self.waiting.insert(waiter, holder);
        Ok(Waiting { shared, waiter })
    }
}

/// An entry in `State::waiting`. It is removed on drop, because a waiting claim can be cancelled.
struct Waiting<'s, W> {
    shared: &'s Shared<W>,
    waiter: TxNumber,
}

impl<W> Drop for Waiting<'_, W> {
    fn drop(&mut self) {
        self.shared.lock().waiting.remove(&self.waiter);
    }
}

/// An open transaction of a [`MemoryInbox`]. Dropping it rolls it back.
pub struct MemoryTx<W = ()> {
    shared: Arc<Shared<W>>,
    number: TxNumber,
    /// The records to insert on commit.
    claimed: HashMap<Key, Processed>,
    answers: HashMap<Key, Vec<u8>>,
    /// The pending rows to write (`Some`) or delete (`None`) on commit.
    pending: HashMap<Key, Option<Row>>,
    effects: Vec<Effect<W>>,
    enqueues: UnfinishedEnqueues,
}

impl<W> MemoryTx<W> {
    /// Queues a change to the application state that the store holds. `effect` runs when the transaction commits, and
    /// must not panic.
    pub fn apply(&mut self, effect: impl FnOnce(&mut W) + Send + 'static) {
        self.effects.push(Box::new(effect));
    }
}

impl<W> Drop for MemoryTx<W> {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        for key in self.claimed.keys() {
            state.in_flight.remove(key);
        }
        for key in self.pending.keys() {
            if let Some(row) = state.pending.get_mut(key) {
                row.locked_by = None;
            }
        }
        state.replacing.retain(|_, holder| *holder != self.number);
        drop(state);
        self.shared.tx_ended.notify_waiters();
    }
}

#[async_trait]
impl<W: Send + 'static> InboxStore for MemoryInbox<W> {
    type Tx = MemoryTx<W>;

    async fn try_claim(&self, tx: &mut Self::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let key = Key::new(group.clone(), delivery.id());
        self.claim(tx, &key, delivery.fingerprint()).await
    }

    async fn write_answer(&self, tx: &mut Self::Tx, key: &Key, answer: &[u8]) -> Result<()> {
        self.check_owner(tx)?;
        tx.answers.insert(key.clone(), answer.to_vec());
        Ok(())
    }

    async fn write_outcome(&self, tx: &mut Self::Tx, key: &Key, outcome: &[u8]) -> Result<()> {
        let has_record = tx.claimed.contains_key(key) || self.shared.lock().records.contains_key(key);
        if has_record {
            self.write_answer(tx, key, outcome).await?;
        }
        Ok(())
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        Ok(self.shared.lock().answers.get(key).cloned())
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

#[async_trait]
impl<W: Send + 'static> Transactions for MemoryInbox<W> {
    async fn begin(&self) -> Result<Self::Tx> {
        let mut state = self.shared.lock();
        state.last_tx += 1;
        Ok(MemoryTx {
            shared: Arc::clone(&self.shared),
            number: state.last_tx,
            claimed: HashMap::new(),
            answers: HashMap::new(),
            pending: HashMap::new(),
            effects: Vec::new(),
            enqueues: UnfinishedEnqueues::default(),
        })
    }

    async fn commit(&self, mut tx: Self::Tx) -> Result<()> {
        self.check_owner(&tx)?;
        tx.enqueues.check()?;
        let mut state = self.shared.lock();
        let mut value = self.shared.value();
        for effect in std::mem::take(&mut tx.effects) {
            effect(&mut value);
        }
        for (key, processed) in std::mem::take(&mut tx.claimed) {
            state.in_flight.remove(&key);
            state.records.insert(key, processed);
        }
        state.answers.extend(std::mem::take(&mut tx.answers));
        for (key, row) in std::mem::take(&mut tx.pending) {
            match row {
                Some(row) => drop(state.pending.insert(key, row)),
                None => drop(state.pending.remove(&key)),
            }
        }
        Ok(())
    }

    async fn rollback(&self, tx: Self::Tx) -> Result<()> {
        drop(tx);
        Ok(())
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut Self::Tx) -> Option<&'t mut UnfinishedEnqueues> {
        Some(&mut tx.enqueues)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = MemoryTx<W>>> {
        Some(self)
    }
}

#[async_trait]
impl<W: Send + 'static> Upkeep for MemoryInbox<W> {
    async fn setup(&self) -> Result<()> {
        Ok(())
    }

    async fn check(&self) -> Result<Health> {
        let mut health = Health::new();
        health.warning(
            "records are kept in memory and lost when the process ends",
            "use a database in production",
        );
        Ok(health)
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let state = self.shared.lock();
        Ok(state
            .records
            .get(key)
            .map(|processed| Record::new(key.clone(), *processed)))
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        let mut state = self.shared.lock();
        if state.pending.get(key).is_some_and(Row::is_discarded) {
            state.pending.remove(key);
        }
        let is_deleted = !state.pending.contains_key(key) && state.records.remove(key).is_some();
        if is_deleted {
            state.answers.remove(key);
        }
        Ok(is_deleted)
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        let mut state = self.shared.lock();
        let Some(cutoff) = purge.cutoff(state.now()) else {
            return Ok(Purged::default());
        };
        let step = purge.step.get() as usize;
        state
            .pending
            .retain(|key, row| !(row.has_ended(cutoff) && purge.is_of(key.group().as_str())));
        let old: Vec<Key> = state
            .records
            .iter()
            .filter(|(key, _)| purge.is_of(key.group().as_str()))
            .filter(|(key, processed)| processed.at.is_some_and(|at| at < cutoff) && !state.pending.contains_key(key))
            .map(|(key, _)| key.clone())
            .take(step)
            .collect();
        for key in &old {
            state.records.remove(key);
            state.answers.remove(key);
        }
        Ok(Purged::new(old.len() as u64, old.len() == step))
    }

    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        let state = self.shared.lock();
        let Some(cutoff) = Purge::older_than(older_than).cutoff(state.now()) else {
            return Ok(0);
        };
        let is_kept = |key: &Key| state.pending.get(key).is_some_and(|row| !row.has_ended(cutoff));
        let records = state.records.iter().filter(|(key, _)| key.group() == group);
        let old = records.filter(|(key, processed)| processed.at.is_some_and(|at| at < cutoff) && !is_kept(key));
        Ok(old.count() as u64)
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        let state = self.shared.lock();
        let age = |(_, processed): (&Key, &Processed)| state.now().duration_since(processed.at?).ok();
        let records = state.records.iter().filter(|(key, _)| key.group() == group);
        let purgeable = records.clone().filter(|(key, _)| !state.pending.contains_key(key));
        let oldest = purgeable.filter_map(age).max();
        let newest = records.filter_map(age).min();
        Ok(RecordAges::new(oldest.unwrap_or_default(), newest.unwrap_or_default()))
    }

    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        let state = self.shared.lock();
        let groups = state.records.keys().chain(state.pending.keys()).map(Key::group);
        let groups: BTreeSet<&ConsumerGroup> = groups.filter(|group| !group.is_internal()).collect();
        Ok(groups.into_iter().cloned().collect())
    }

    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        let state = self.shared.lock();
        let now = state.now();
        let mut counts = RecordCounts::default();
        let records = state.records.iter().filter(|(key, _)| key.group() == group);
        for at in records.filter_map(|(_, processed)| processed.at) {
            counts.add(at, now);
        }
        Ok(counts)
    }
}

impl<W> Clone for MemoryInbox<W> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            wait: self.wait,
        }
    }
}

impl<W> fmt::Debug for MemoryInbox<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryInbox")
            .field("wait", &self.wait)
            .finish_non_exhaustive()
    }
}

impl<W> fmt::Debug for MemoryTx<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryTx")
            .field("number", &self.number)
            .field("claimed", &self.claimed)
            .finish_non_exhaustive()
    }
}
