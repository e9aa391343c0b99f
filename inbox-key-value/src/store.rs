//! [`KeyValueInbox`]: the store, its transactions and its claims.

use std::error::Error as StdError;
use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use inbox_core::store::{UnfinishedEnqueues, try_rollback};
use inbox_core::{
    Checkpoints, Claim, ConsumerGroup, Delivery, Enqueued, Error, ErrorKind, Health, InboxStore, Key, Pending,
    PendingMessage, Purge, Purged, Record, RecordAges, RecordCounts, Result, Transactions, Upkeep, async_trait,
};

use crate::format::{self, Keys, PREVIOUS_VERSION, StoredRecord, VERSION, VERSION_KEY};
use crate::renew::Renewals;
use crate::tx::{UnitOfWork, in_own_tx};
use crate::{Clock, KeyValue, KeyValueTx, Scan, TransactionLimit};

/// A complete inbox store built on a [`KeyValue`] database. Pass it to [`Inbox::new`](inbox_core::Inbox::new).
///
/// Create one store per database and process, and share it by cloning. Clones are cheap.
pub struct KeyValueInbox<K>(Arc<Shared<K>>);

struct Shared<K> {
    database: K,
    last_number: AtomicI64,
    renewals: Renewals,
}

impl<K: KeyValue> KeyValueInbox<K> {
    /// Creates the store. This does not access the database.
    pub fn new(database: K) -> Self {
        Self(Arc::new(Shared {
            database,
            last_number: AtomicI64::new(0),
            renewals: Renewals::default(),
        }))
    }

    /// Returns the database.
    pub fn database(&self) -> &K {
        &self.0.database
    }

    pub(crate) fn renewals(&self) -> &Renewals {
        &self.0.renewals
    }

    /// Returns a number that is at least `at_least` and greater than any this store has returned before.
    ///
    /// We use these numbers as fencing tokens and as creation times (in microseconds) of pending messages. Callers
    /// derive `at_least` from the database's clock, so the numbers also grow across processes without a shared counter.
    pub(crate) fn next_number(&self, at_least: i64) -> i64 {
        self.0.last_number.fetch_max(at_least - 1, Ordering::Relaxed);
        self.0.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Reads the database's clock, rounded to the stored precision of one microsecond.
    pub(crate) async fn clock(&self, tx: Option<&mut K::Tx>) -> Result<Clock> {
        let clock = self.database().clock(tx).await?;
        Ok(Clock::new(format::time_of(format::micros(clock.now))?, clock.timeline))
    }

    /// Reads the committed value of a key, without a transaction or lock.
    pub(crate) async fn peek(&self, key: Vec<u8>) -> Result<Option<Vec<u8>>> {
        let end = format::after(&key);
        Ok(self
            .database()
            .scan(Scan::new(key..end, 1))
            .await?
            .pop()
            .map(|(_, value)| value))
    }

    async fn redate_settled(&self, tx: &mut KeyValueTx<K::Tx>) -> Result<()> {
        for keys in std::mem::take(&mut tx.settled).chunk_by(|a, b| a.group() == b.group()) {
            let mut work = UnitOfWork::begin(self, tx, keys[0].group()).await?;
            for key in keys {
                if let Some(old) = work.lock_record(key.id()).await? {
                    work.put_record(key.id(), Some(old), Some(StoredRecord { at: work.now, ..old }));
                }
            }
            work.finish().await?;
        }
        Ok(())
    }
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    async fn claim(&mut self, delivery: Delivery) -> Result<Claim> {
        if let Some(record) = self.lock_record(delivery.id()).await? {
            return Ok(Claim::Duplicate(record.processed()));
        }
        let (at, fingerprint) = (self.now, delivery.fingerprint());
        self.put_record(delivery.id(), None, Some(StoredRecord { at, fingerprint }));
        Ok(Claim::New)
    }
}

#[async_trait]
impl<K: KeyValue> InboxStore for KeyValueInbox<K> {
    type Tx = KeyValueTx<K::Tx>;

    async fn try_claim(&self, tx: &mut Self::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        Ok(self.try_claim_batch(tx, group, &[delivery]).await?.remove(0))
    }

    async fn try_claim_batch(
        &self,
        tx: &mut Self::Tx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        let (mut work, mut claims) = (UnitOfWork::begin(self, tx, group).await?, Vec::new());
        for &delivery in deliveries {
            claims.push(work.claim(delivery).await?);
        }
        work.finish().await.map(|_| claims)
    }

    async fn write_answer(&self, tx: &mut Self::Tx, key: &Key, answer: &[u8]) -> Result<()> {
        let (key, value) = (Keys(key.group()).answer(key.id()), format::wrapped(answer));
        tx.size.add_write(&key, Some(&value));
        self.database().write(&mut tx.inner, vec![(key, Some(value))]).await
    }

    async fn write_outcome(&self, tx: &mut Self::Tx, key: &Key, outcome: &[u8]) -> Result<()> {
        let mut work = UnitOfWork::begin(self, tx, key.group()).await?;
        // A purge deletes an answer only together with its record.
        if work.lock_record(key.id()).await?.is_some() {
            work.write(work.keys.answer(key.id()), Some(format::wrapped(outcome)));
        }
        work.finish().await.map(drop)
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let value = self.peek(Keys(key.group()).answer(key.id())).await?;
        value.map(|value| format::unwrapped(&value).map(Vec::from)).transpose()
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

#[async_trait]
impl<K: KeyValue> Transactions for KeyValueInbox<K> {
    async fn begin(&self) -> Result<Self::Tx> {
        let inner = self.database().begin().await?;
        Ok(KeyValueTx::new(inner, self.database().transaction_limit()))
    }

    async fn commit(&self, mut tx: Self::Tx) -> Result<()> {
        let prepared = async {
            tx.enqueues.check()?;
            self.redate_settled(&mut tx).await?;
            tx.size.check()
        };
        match prepared.await {
            Ok(()) => self.database().commit(tx.inner).await,
            Err(error) => self.rollback(tx).await.and(Err(error)),
        }
    }

    async fn rollback(&self, tx: Self::Tx) -> Result<()> {
        self.database().rollback(tx.inner).await
    }

    async fn ready(&self) -> Result<()> {
        check_version(self.peek(VERSION_KEY.into()).await?.as_deref())
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        self.database().classify(error)
    }

    /// [`KeyValue::lock`] may detect a conflict only at the commit.
    fn claims_lock(&self) -> bool {
        false
    }

    fn largest_batch(&self) -> Option<NonZeroUsize> {
        self.database().transaction_limit().map(TransactionLimit::messages)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = Self::Tx>> {
        Some(self)
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut Self::Tx) -> Option<&'t mut UnfinishedEnqueues> {
        Some(&mut tx.enqueues)
    }

    async fn enqueue(&self, tx: &mut Self::Tx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.enqueue_batch(tx, &[(message, delay)]).await?.remove(0)
    }

    async fn enqueue_batch(
        &self,
        tx: &mut Self::Tx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let Some((first, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        tx.enqueues.begin();
        let mut work = UnitOfWork::begin(self, tx, &first.group).await?;
        // Claim the messages in id order, so that overlapping batches cannot deadlock.
        let mut indexes: Vec<usize> = (0..messages.len()).collect();
        indexes.sort_by_key(|&index| messages[index].0.message.id);
        let mut claims = vec![Claim::New; messages.len()];
        for index in indexes {
            claims[index] = work.claim(messages[index].0.delivery()).await?;
        }
        let mut results = Vec::new();
        for (&(message, delay), claim) in messages.iter().zip(claims) {
            results.push(match claim {
                Claim::Duplicate(record) => Enqueued::duplicate_of(message, record),
                _ if work.park(message, delay).await? => Ok(Enqueued::New),
                _ => return Err(Error::not_enqueued(&message.key())),
            });
        }
        work.finish().await?;
        tx.enqueues.finish();
        Ok(results)
    }
}

#[async_trait]
impl<K: KeyValue> Upkeep for KeyValueInbox<K> {
    async fn setup(&self) -> Result<()> {
        if let Some(limit) = self.database().transaction_limit() {
            limit.check()?;
        }
        self.database().setup().await?;
        let group = ConsumerGroup::internal();
        // The previous format needs no conversion. The new version only keeps older programs from starting.
        in_own_tx!(
            self,
            &group,
            |work| match work.lock(VERSION_KEY.into()).await?.as_deref() {
                None | Some(PREVIOUS_VERSION) => work.write(VERSION_KEY.into(), Some(VERSION.into())),
                version => check_version(version)?,
            }
        )?;
        try_rollback(self, &group).await
    }

    async fn check(&self) -> Result<Health> {
        let mut health = Health::new();
        match self.ready().await {
            Err(error) if error.kind() == ErrorKind::Schema => {
                health.fault(error.to_string(), "messages cannot be claimed until this is fixed");
            }
            ready => ready?,
        }
        self.database().check(&mut health).await?;
        Ok(health)
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let value = self.peek(Keys(key.group()).record(key.id())).await?;
        let record = value.as_deref().map(StoredRecord::read).transpose()?;
        Ok(record.map(|record| Record::new(key.clone(), record.processed())))
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        in_own_tx!(self, key.group(), |work| work.forget(key.id()).await?)
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        self.purge_step(purge).await
    }

    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        self.count_purgeable(Keys(group), older_than).await
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        self.ages(Keys(group)).await
    }

    async fn newest_record_age(&self, group: &ConsumerGroup) -> Result<Duration> {
        self.newest_age(Keys(group), self.clock(None).await?.now).await
    }

    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        let mut groups = self.groups_with_messages().await?;
        groups.retain(|group| !group.is_internal());
        Ok(groups)
    }

    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        self.record_counts(Keys(group)).await
    }
}

fn check_version(version: Option<&[u8]>) -> Result<()> {
    let text = match version {
        None | Some(VERSION) => return Ok(()),
        Some(PREVIOUS_VERSION) => {
            "an older version of the inbox has written this data; stop the programs of that version, and call `setup` \
             to migrate it"
        }
        Some(_) => {
            "a newer version of the inbox has written this data, and `setup` cannot convert it; upgrade this program"
        }
    };
    Err(Error::new(ErrorKind::Schema, text))
}

impl<K> Clone for KeyValueInbox<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K> fmt::Debug for KeyValueInbox<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValueInbox").finish_non_exhaustive()
    }
}
