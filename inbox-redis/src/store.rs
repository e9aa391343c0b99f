//! [`RedisInbox`]: the store, begin and commit.

use std::error::Error as StdError;
use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::{
    ConsumerGroup, Enqueued, Error, ErrorKind, MessageId, Pending, PendingMessage, Result, Transactions, async_trait,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::check::Fsync;
use crate::commit::commit;
use crate::connection::{Connection, Purpose};
use crate::durability::WaitFor;
use crate::error;
use crate::schema::Schema;
use crate::shared::Shared;
use crate::statistics::Statistics;
use crate::tx::RedisTx;

/// A store that keeps its records in Redis.
///
/// ```no_run
/// # async fn f() -> Result<(), inbox_core::BoxError> {
/// use std::time::Duration;
/// use inbox_redis::RedisInbox;
///
/// let store = RedisInbox::connect("redis://localhost/").await?;
/// let with_options = RedisInbox::builder()
///     .prefix("{billing}:inbox")
///     .retention(Duration::from_secs(30 * 24 * 60 * 60))
///     .connect("redis://localhost/").await?;
/// # Ok(()) }
/// ```
///
/// Cheap to clone. Clones share their connections.
#[derive(Clone)]
pub struct RedisInbox {
    pub(crate) shared: Arc<Shared>,
    pub(crate) schema: Arc<Schema>,
    pub(crate) last_estimates: Arc<Mutex<Statistics>>,
    pub(crate) required_fsync: Fsync,
    pub(crate) max_transactions: NonZeroUsize,
    /// One for each transaction that may be open.
    pub(crate) permits: Arc<Semaphore>,
    pub(crate) permit_timeout: Duration,
}

impl RedisInbox {
    /// Returns the key of a message's record. With the prefix `inbox`, this is `inbox:ID:GROUP`.
    ///
    /// The id comes before the group because its length is fixed. This ensures that different prefixes and groups never
    /// share a key.
    pub fn key(&self, group: &ConsumerGroup, id: MessageId) -> String {
        self.shared.keys.record(group, id)
    }

    /// Returns a key in the hash slot of this store. With the prefix `{billing}:inbox`, the name `invoices` becomes
    /// `{billing}:invoices`. If the prefix has no hash tag, returns the name as it is.
    ///
    /// In a cluster, a transaction can only use such keys. Each [shard](crate::Shards) has its own hash tag.
    pub fn tagged(&self, name: &str) -> String {
        self.shared.keys.tagged(name)
    }

    async fn permit(&self) -> Result<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            return Ok(permit);
        }
        let permit = Arc::clone(&self.permits).acquire_owned();
        if let Ok(Ok(permit)) = tokio::time::timeout(self.permit_timeout, permit).await {
            return Ok(permit);
        }
        let message = format!(
            "all {} connections are in use; keep transactions short, do not begin one inside a handler, or raise \
             `max_transactions`",
            self.max_transactions
        );
        Err(Error::new(ErrorKind::Busy, message))
    }
}

#[async_trait]
impl Transactions for RedisInbox {
    async fn begin(&self) -> Result<RedisTx> {
        let permit = self.permit().await?;
        if !self.shared.has_transactions.load(Ordering::Relaxed) {
            Box::pin(self.shared.try_transaction()).await?;
        }
        self.shared.watch_evictions().await;
        let connection = Connection::open(&self.shared.pool, Purpose::Transaction).await?;
        Ok(RedisTx::new(connection, Some(permit), Arc::clone(&self.shared)))
    }

    /// Also fails if the replicas for which commits [wait](crate::Builder::wait_for) do not answer. Data of schema
    /// version 2 needs no migration.
    async fn ready(&self) -> Result<()> {
        self.schema.require_usable(&self.shared).await?;
        self.shared.try_transaction().await?;
        let mut connection = self.shared.connection().await?;
        let () = connection.run(&self.shared.probe(), "write").await?;
        self.shared.confirm(&mut connection).await
    }

    async fn commit(&self, tx: RedisTx) -> Result<()> {
        if let Err(refusal) = tx.enqueues.check() {
            return self.rollback(tx).await.and(Err(refusal));
        }
        commit(tx).await
    }

    async fn rollback(&self, tx: RedisTx) -> Result<()> {
        tx.rollback().await
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error.downcast_ref().map(error::kind_of)
    }

    fn is_out_of_space(&self, cause: &(dyn StdError + 'static)) -> bool {
        cause.downcast_ref().is_some_and(error::is_out_of_space)
    }

    fn longest_wait(&self) -> Duration {
        let for_replicas = self.shared.wait_for.map_or(Duration::ZERO, WaitFor::within);
        self.shared
            .pool
            .timeout
            .max(self.permit_timeout)
            .saturating_add(for_replicas)
    }

    fn retention(&self) -> Option<Duration> {
        Some(self.shared.retention)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = RedisTx>> {
        Some(self)
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut RedisTx) -> Option<&'t mut UnfinishedEnqueues> {
        Some(&mut tx.enqueues)
    }

    /// Takes two round trips for a new message, and one for a duplicate.
    async fn enqueue(&self, tx: &mut RedisTx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.enqueue_all(tx, &[(message, delay)]).await?.swap_remove(0)
    }

    /// Takes two round trips per 500 messages. A transaction can enqueue at most 5,000 new ones.
    async fn enqueue_batch(
        &self,
        tx: &mut RedisTx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        self.enqueue_all(tx, messages).await
    }
}

impl fmt::Debug for RedisInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisInbox")
            .field("prefix", &self.shared.keys.prefix)
            .field("retention", &self.shared.retention)
            .field("max_transactions", &self.max_transactions)
            .finish_non_exhaustive()
    }
}
