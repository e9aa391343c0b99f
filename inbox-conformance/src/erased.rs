//! Type-erased versions of the fixture and its store, so that the laws are compiled once rather than once per store.

#![deny(
    clippy::missing_trait_methods,
    reason = "no law could test a method that is not forwarded"
)]

use std::any::{Any, TypeId};
use std::error::Error as StdError;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use inbox_core::store::{Due, UnfinishedEnqueues};
use inbox_core::{
    Acquired, Checkpoints, Claim, ConsumerGroup, Delivery, Enqueued, Error, ErrorKind, Health, InboxStore, Key,
    KeyQueue, Lease, Pending, PendingChange, PendingCounts, PendingMessage, PendingState, Purge, Purged, Record,
    RecordAges, RecordCounts, Result, Revision, ScanPage, Scanned, SchemaVersion, SetupProgress, Take, Transactions,
    Upkeep,
};
use inbox_key_value::KeyValueInbox;

use crate::{AnyDatabase, Fixture, Law};

/// A type-erased [`Fixture`].
#[async_trait]
pub(crate) trait AnyFixture: Send + Sync {
    async fn connect(&self) -> Result<Store>;
    async fn connect_named(&self, name: &str) -> Option<Result<Store>>;
    async fn count_effects(&self, name: &str) -> Result<u64>;
    async fn make_older(&self) -> Result<Option<Key>>;
    async fn key_value(&self) -> Option<Result<KeyValueInbox<AnyDatabase>>>;
    async fn connect_through(&self, proxy: SocketAddr) -> Result<Store>;
    fn server_address(&self) -> Option<SocketAddr>;
    fn is_key_value(&self) -> bool;
    fn isolation_levels(&self) -> Vec<String>;
    fn reports_conflicts_as_deadlocks(&self) -> bool;
    fn cannot(&self, law: Law) -> Option<String>;
    fn promises(&self, law: Law) -> bool;
}

pub(crate) type Store = Arc<dyn AnyStore>;

/// A type-erased store, with those methods of its fixture that take the store.
#[async_trait]
pub(crate) trait AnyStore: InboxStore<Tx = Tx> + Transactions + Upkeep {
    async fn begin_at(&self, level: &str) -> Result<Tx>;
    async fn write_effect(&self, tx: &mut Tx, name: &str) -> Result<()>;
    async fn end_in_handler(&self, tx: &mut Tx) -> Result<bool>;
    async fn sever(&self, tx: Tx) -> Result<()>;
    async fn advance_clock(&self, by: Duration) -> Result<()>;
}

/// A transaction of any store.
pub(crate) struct Tx(Box<dyn Any + Send>);

impl Tx {
    fn of<F: Fixture>(tx: TxOf<F>) -> Self {
        Self(Box::new(tx))
    }

    fn get<F: Fixture>(&mut self) -> &mut TxOf<F> {
        self.0.downcast_mut().unwrap_or_else(|| unreachable!("{ONE_STORE}"))
    }

    fn take<F: Fixture>(self) -> TxOf<F> {
        *self.0.downcast().unwrap_or_else(|_| unreachable!("{ONE_STORE}"))
    }
}

const ONE_STORE: &str = "a law only uses the transactions of one fixture's store";

type TxOf<F> = <<F as Fixture>::Store as InboxStore>::Tx;

pub(crate) struct ErasedFixture<F>(pub(crate) Arc<F>);

impl<F: Fixture> ErasedFixture<F> {
    fn erase(&self, store: F::Store) -> Store {
        let fixture = Arc::clone(&self.0);
        Arc::new(Erased { fixture, store })
    }
}

#[async_trait]
impl<F: Fixture> AnyFixture for ErasedFixture<F> {
    async fn connect(&self) -> Result<Store> {
        self.0.connect().await.map(|store| self.erase(store))
    }

    async fn connect_named(&self, name: &str) -> Option<Result<Store>> {
        let connected = self.0.connect_named(name).await?;
        Some(connected.map(|store| self.erase(store)))
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        self.0.count_effects(name).await
    }

    async fn make_older(&self) -> Result<Option<Key>> {
        self.0.make_older().await
    }

    async fn key_value(&self) -> Option<Result<KeyValueInbox<AnyDatabase>>> {
        self.0.key_value().await
    }

    async fn connect_through(&self, proxy: SocketAddr) -> Result<Store> {
        self.0.connect_through(proxy).await.map(|store| self.erase(store))
    }

    fn server_address(&self) -> Option<SocketAddr> {
        self.0.server_address()
    }

    fn is_key_value(&self) -> bool {
        TypeId::of::<F>() == TypeId::of::<crate::KeyValueFixture>()
    }

    fn isolation_levels(&self) -> Vec<String> {
        self.0.isolation_levels()
    }

    fn reports_conflicts_as_deadlocks(&self) -> bool {
        self.0.reports_conflicts_as_deadlocks()
    }

    fn cannot(&self, law: Law) -> Option<String> {
        self.0.cannot(law)
    }

    fn promises(&self, law: Law) -> bool {
        self.0.promises(law)
    }
}

struct Erased<F: Fixture> {
    fixture: Arc<F>,
    store: F::Store,
}

#[async_trait]
impl<F: Fixture> AnyStore for Erased<F> {
    async fn begin_at(&self, level: &str) -> Result<Tx> {
        self.fixture.begin_at(&self.store, level).await.map(Tx::of::<F>)
    }

    async fn write_effect(&self, tx: &mut Tx, name: &str) -> Result<()> {
        let written = self.fixture.write_effect(&self.store, tx.get::<F>(), name).await;
        // Sets the kind in the same way as `Inbox::process` does for a handler's error.
        written.map_err(|error| {
            let mut causes = std::iter::successors(Some(&error as &(dyn StdError + 'static)), |&link| link.source());
            match causes.find_map(|cause| self.store.classify(cause)) {
                Some(kind) => Error::new(kind, "the effect was not written").with_source(error),
                None => error,
            }
        })
    }

    async fn end_in_handler(&self, tx: &mut Tx) -> Result<bool> {
        self.fixture.end_in_handler(&self.store, tx.get::<F>()).await
    }

    async fn sever(&self, tx: Tx) -> Result<()> {
        self.fixture.sever(&self.store, tx.take::<F>()).await
    }

    async fn advance_clock(&self, by: Duration) -> Result<()> {
        self.fixture.advance_clock(&self.store, by).await
    }
}

#[async_trait]
impl<F: Fixture> InboxStore for Erased<F> {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.store.try_claim(tx.get::<F>(), group, delivery).await
    }

    async fn try_claim_batch(&self, tx: &mut Tx, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        let claims = self.store.try_claim_batch(tx.get::<F>(), group, deliveries).await?;
        if claims.len() == deliveries.len() {
            return Ok(claims);
        }
        let (answers, asked) = (claims.len(), deliveries.len());
        let message = format!("try_claim_batch returned {answers} answers for {asked} deliveries");
        Err(Error::new(ErrorKind::Store, message))
    }

    async fn write_answer(&self, tx: &mut Tx, key: &Key, answer: &[u8]) -> Result<()> {
        self.store.write_answer(tx.get::<F>(), key, answer).await
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        self.store.find_answer(key).await
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        self.store.checkpoints()
    }
}

#[async_trait]
impl<F: Fixture> Transactions for Erased<F> {
    async fn begin(&self) -> Result<Tx> {
        self.store.begin().await.map(Tx::of::<F>)
    }

    async fn begin_with_claim(&self, group: &ConsumerGroup, delivery: Delivery) -> Result<(Tx, bool)> {
        let (tx, is_new) = self.store.begin_with_claim(group, delivery).await?;
        Ok((Tx::of::<F>(tx), is_new))
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        self.store.commit(tx.take::<F>()).await
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        self.store.rollback(tx.take::<F>()).await
    }

    async fn mark_processed(&self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
        self.store.mark_processed(group, deliveries).await
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut Tx) -> Option<&'t mut UnfinishedEnqueues> {
        self.store.unfinished_enqueues(tx.get::<F>())
    }

    fn limit_statements(&self, tx: &mut Tx, limit: Duration) {
        self.store.limit_statements(tx.get::<F>(), limit);
    }

    async fn ready(&self) -> Result<()> {
        self.store.ready().await
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        self.store.classify(error)
    }

    fn longest_wait(&self) -> Duration {
        self.store.longest_wait()
    }

    fn can_begin_early(&self) -> bool {
        self.store.can_begin_early()
    }

    fn largest_batch(&self) -> Option<NonZeroUsize> {
        self.store.largest_batch()
    }

    fn pool_size(&self) -> Option<usize> {
        self.store.pool_size()
    }

    #[allow(deprecated, reason = "older stores implement it")]
    fn max_transactions(&self) -> Option<NonZeroUsize> {
        self.store.max_transactions()
    }

    fn retention(&self) -> Option<Duration> {
        self.store.retention()
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = Tx>> {
        self.store.pending().map(|_| self as _)
    }

    async fn finish_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        self.store.finish_batch(group, leases).await
    }

    async fn enqueue(&self, tx: &mut Tx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.store.enqueue(tx.get::<F>(), message, delay).await
    }

    async fn enqueue_batch(
        &self,
        tx: &mut Tx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        self.store.enqueue_batch(tx.get::<F>(), messages).await
    }
}

#[async_trait]
impl<F: Fixture> Upkeep for Erased<F> {
    async fn setup(&self) -> Result<()> {
        self.store.setup().await
    }

    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        self.store.setup_with_progress(progress).await
    }

    async fn keep_records_for(&self, group: &ConsumerGroup, retention: Duration) -> Result<()> {
        self.store.keep_records_for(group, retention).await
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        self.store.record_ages(group).await
    }

    async fn newest_record_age(&self, group: &ConsumerGroup) -> Result<Duration> {
        self.store.newest_record_age(group).await
    }

    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        self.store.schema_version().await
    }

    async fn check(&self) -> Result<Health> {
        self.store.check().await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        self.store.find(key).await
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        self.store.forget(key).await
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        self.store.purge(purge).await
    }

    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        self.store.groups().await
    }

    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        self.store.count_records(group).await
    }

    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        self.store.count_old(group, older_than).await
    }
}

impl<F: Fixture> Erased<F> {
    fn inner(&self) -> Result<&dyn Pending<Tx = TxOf<F>>> {
        let unsupported = || Error::new(ErrorKind::Unsupported, "the store keeps no pending messages");
        self.store.pending().ok_or_else(unsupported)
    }
}

#[async_trait]
impl<F: Fixture> Pending for Erased<F> {
    async fn park(&self, tx: &mut Tx, message: &PendingMessage, delay: Duration) -> Result<bool> {
        self.inner()?.park(tx.get::<F>(), message, delay).await
    }

    async fn take(&self, group: &ConsumerGroup, limit: u32, lease: Duration) -> Result<Vec<PendingMessage>> {
        self.inner()?.take(group, limit, lease).await
    }

    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        self.inner()?.acquire(key, lease).await
    }

    async fn settle(&self, tx: &mut Tx, key: &Key, token: i64) -> Result<Option<PendingState>> {
        self.inner()?.settle(tx.get::<F>(), key, token).await
    }

    async fn renew(&self, key: &Key, token: i64, lease: Duration) -> Result<bool> {
        self.inner()?.renew(key, token, lease).await
    }

    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
        self.inner()?.fail(key, token, error, retry_after).await
    }

    async fn postpone_batch(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: &str,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        self.inner()?.postpone_batch(group, leases, reason, delay).await
    }

    async fn bring_forward(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        self.inner()?.bring_forward(group, reason, from, limit).await
    }

    fn can_replace(&self) -> bool {
        self.inner().is_ok_and(Pending::can_replace)
    }

    async fn replace(
        &self,
        tx: &mut Tx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        self.inner()?.replace(tx.get::<F>(), key, new).await
    }

    fn can_block_keys(&self) -> bool {
        self.inner().is_ok_and(Pending::can_block_keys)
    }

    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        self.inner()?.block(key, token, error).await
    }

    async fn listen(&self, group: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
        self.inner()?.listen(group, wake).await
    }

    async fn release(&self, key: &Key, token: i64) -> Result<bool> {
        self.inner()?.release(key, token).await
    }

    async fn blocked_keys(&self, tx: &mut Tx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        self.inner()?.blocked_keys(tx.get::<F>(), group, keys).await
    }

    async fn retry(&self, key: &Key) -> Result<bool> {
        self.inner()?.retry(key).await
    }

    async fn discard(&self, key: &Key) -> Result<bool> {
        self.inner()?.discard(key).await
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        self.inner()?.find_pending(key).await
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        self.inner()?.list_pending(group, state, after, limit).await
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        self.inner()?.count_pending(group).await
    }

    async fn park_batch(&self, tx: &mut Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        self.inner()?.park_batch(tx.get::<F>(), messages).await
    }

    async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        self.inner()?.take_batch(group, take).await
    }

    async fn settle_batch(
        &self,
        tx: &mut Tx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        self.inner()?.settle_batch(tx.get::<F>(), group, leases).await
    }

    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        self.inner()?.renew_batch(group, leases, duration).await
    }

    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>> {
        self.inner()?.release_batch(group, leases).await
    }

    async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
        self.inner()?.scan_pending(group, page).await
    }

    async fn visit_pending(
        &self,
        group: &ConsumerGroup,
        since: SystemTime,
        visit: &mut (dyn for<'m> FnMut(&'m PendingMessage) + Send),
    ) -> Result<()> {
        self.inner()?.visit_pending(group, since, visit).await
    }

    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        self.inner()?.change_batch(group, change, messages).await
    }

    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        self.inner()?.repair(repaired).await
    }

    async fn queues(&self, group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
        self.inner()?.queues(group, ordering_key, limit).await
    }
}
