//! [`RedisInbox`], which implements the store traits by delegating to the other modules.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use inbox_core::store::internal::{AcceptedRisks, reject_claim};
use inbox_core::store::{Amendment, Due, UnfinishedEnqueues};
use inbox_core::{
    Acquired, CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Enqueued, ErrorKind, Health,
    InboxStore, Key, Lease, MessageId, Pending, PendingChange, PendingCounts, PendingMessage, PendingState, Purge,
    Purged, Record, RecordCounts, Result, Revision, ScanPage, Scanned, SchemaVersion, SetupProgress, Take, Taken,
    Transactions, Update, Upkeep, async_trait,
};
use parking_lot::Mutex;

use crate::connection::Database;
use crate::pending::{PendingStore, operators};
use crate::transaction::begin::Permits;
use crate::transaction::{Guards, RedisTx, WaitFor, commit};
use crate::upkeep::check::check;
use crate::upkeep::durability;
use crate::upkeep::retention::TtlScans;
use crate::upkeep::setup::Setup;
use crate::upkeep::statistics::Statistics;
use crate::upkeep::{self, purge};
use crate::{checkpoints, claim, error};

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
    pub(crate) db: Arc<Database>,
    pub(crate) guards: Arc<Guards>,
    pub(crate) permits: Permits,
    pub(crate) pending: Arc<PendingStore>,
    pub(crate) setup: Arc<Setup>,
    pub(crate) ttl_scans: Arc<TtlScans>,
    pub(crate) last_estimates: Arc<Mutex<Statistics>>,
    pub(crate) accepted_risks: AcceptedRisks,
    /// Whether a transient error has kept `connect` from checking the server's settings, and no check has passed since.
    pub(crate) has_deferred_check: Arc<AtomicBool>,
}

impl RedisInbox {
    /// Returns the key of a message's record. With the `inbox` prefix, this is `inbox:ID:GROUP`.
    ///
    /// Keys with different prefixes or groups never collide, even if the names contain colons, because the fixed-length
    /// id separates the prefix from the group.
    pub fn key(&self, group: &ConsumerGroup, id: MessageId) -> String {
        self.db.keys.record(group, id)
    }

    /// Returns a key in this store's hash slot. With the `{billing}:inbox` prefix, `invoices` becomes
    /// `{billing}:invoices`. If the prefix has no hash tag, returns `name` unchanged.
    ///
    /// In a cluster, a transaction can only use keys in the store's hash slot. Each [shard](crate::Shards) has its own
    /// hash tag.
    pub fn tagged(&self, name: &str) -> String {
        self.db.keys.tagged(name)
    }

    async fn run_deferred_check(&self) -> Result<()> {
        if self.has_deferred_check.load(Ordering::Relaxed) {
            let mut health = Health::new();
            self.check_durability(&mut health).await?;
            reject_claim(&health)?;
            self.has_deferred_check.store(false, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[async_trait]
impl InboxStore for RedisInbox {
    type Tx = RedisTx;

    async fn try_claim(&self, tx: &mut RedisTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        tx.processes(group);
        Ok(claim::claim(&self.guards, tx, group, &[delivery]).await?.swap_remove(0))
    }

    async fn try_claim_batch(
        &self,
        tx: &mut RedisTx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        tx.processes(group);
        claim::claim(&self.guards, tx, group, deliveries).await
    }

    async fn write_answer(&self, tx: &mut RedisTx, key: &Key, answer: &[u8]) -> Result<()> {
        claim::write_answer(&self.db, tx, key, answer).await
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        claim::find_answer(&self.guards, key).await
    }

    async fn write_outcome(&self, tx: &mut RedisTx, key: &Key, outcome: &[u8]) -> Result<()> {
        self.pending.write_outcome_at_commit(tx, key, outcome);
        Ok(())
    }

    async fn check_durability(&self, health: &mut Health) -> Result<()> {
        durability::check(&self.guards, self.accepted_risks, health).await
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

#[async_trait]
impl Transactions for RedisInbox {
    async fn begin(&self) -> Result<RedisTx> {
        self.run_deferred_check().await?;
        self.permits.begin(&self.guards).await
    }

    /// Checks that the schema is usable and that the server accepts transactions and writes.
    ///
    /// If commits [wait for replicas](crate::Builder::wait_for), also fails when those replicas do not respond. Schema
    /// version 2 data is usable without a migration.
    async fn ready(&self) -> Result<()> {
        self.setup.require_usable(&self.db).await?;
        self.guards.check_multi_support().await?;
        let mut connection = self.db.connection().await?;
        let () = connection.run(&self.guards.probe(), "write").await?;
        self.guards.confirm(&mut connection).await
    }

    async fn commit(&self, mut tx: RedisTx) -> Result<()> {
        let groups = std::mem::take(&mut tx.groups);
        commit::commit(tx).await?;
        for group in &groups {
            self.ttl_scans.after_commit(&self.db, group);
        }
        Ok(())
    }

    async fn rollback(&self, tx: RedisTx) -> Result<()> {
        tx.rollback().await
    }

    async fn mark_processed(&self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
        self.run_deferred_check().await?;
        self.pending.mark_processed(group, deliveries).await
    }

    /// Deletes finished pending messages. Works even if the server is out of memory.
    ///
    /// Each message's deduplication record is kept, with its timestamp unchanged. If the group has a retention
    /// period, the record expires a full period from now.
    async fn finish_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        self.pending.finish(group, leases).await?;
        self.ttl_scans.after_commit(&self.db, group);
        Ok(())
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error.downcast_ref().map(error::kind_of)
    }

    fn is_out_of_space(&self, cause: &(dyn StdError + 'static)) -> bool {
        cause.downcast_ref().is_some_and(error::is_out_of_space)
    }

    fn longest_wait(&self) -> Duration {
        let for_replicas = self.guards.wait_for.map_or(Duration::ZERO, WaitFor::within);
        let timeout = self.db.pool.timeout.max(self.permits.timeout);
        timeout.saturating_add(for_replicas)
    }

    /// Returns `false`, because a claim only watches its record's key.
    fn claims_lock(&self) -> bool {
        false
    }

    fn retention(&self, group: &ConsumerGroup) -> Option<Duration> {
        self.db.retention_of(group)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = RedisTx>> {
        Some(self)
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut RedisTx) -> Option<&'t mut UnfinishedEnqueues> {
        Some(&mut tx.enqueues)
    }

    /// Enqueues a message, using two round trips if it is new and one if it is a duplicate.
    async fn enqueue(&self, tx: &mut RedisTx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.pending.enqueue_all(tx, &[(message, delay)]).await?.swap_remove(0)
    }

    /// Enqueues messages, using two round trips per 500. A transaction can enqueue at most 5,000 new messages.
    async fn enqueue_batch(
        &self,
        tx: &mut RedisTx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        self.pending.enqueue_all(tx, messages).await
    }
}

#[async_trait]
impl Pending for RedisInbox {
    async fn park_batch(&self, tx: &mut RedisTx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        self.pending.park(tx, messages).await
    }

    /// Dequeues at most 1,000 messages per call, because a larger batch would block the server.
    async fn take_batch(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
        self.pending.take(group, take).await
    }

    async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        self.pending.lanes(group, before, limit).await
    }

    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        // If only the commit were rejected, each attempt would repeat the work under the lease.
        self.run_deferred_check().await?;
        self.pending.acquire(key, lease).await
    }

    async fn settle_batch(
        &self,
        tx: &mut RedisTx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        tx.processes(group);
        self.pending.settle(tx, group, leases).await
    }

    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        self.pending.renew(group, leases, duration).await
    }

    async fn update_batch(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        self.pending.update(group, updates).await
    }

    async fn replace(
        &self,
        tx: &mut RedisTx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        self.pending.replace_at_commit(tx, key, new).await
    }

    /// Subscribes to the `PREFIX:due:GROUP` channel, on a connection shared by all of the store's groups. Returns
    /// `Ok` without listening if the server does not allow the subscription.
    async fn listen(&self, group: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
        self.pending.listeners.listen(&self.db, group, wake).await
    }

    async fn blocked_keys(&self, tx: &mut RedisTx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        self.pending.blocked_keys(tx, group, keys).await
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        self.pending.find(key).await
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        operators::list(self, group, state, after, limit).await
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        self.pending.count(group).await
    }

    async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
        self.pending.scan(group, page).await
    }

    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        self.amend_batch(group, change, &Amendment::plain(messages)).await
    }

    async fn amend_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Amendment],
    ) -> Result<Vec<bool>> {
        self.pending.change(group, change.result(), messages).await
    }

    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        self.pending.repair(repaired).await
    }
}

#[async_trait]
impl Checkpoints for RedisInbox {
    /// Reads the group's checkpoints (its progress in the broker's log).
    ///
    /// Requires the `INFO` command. A server that has restarted or was replaced may have lost commits, and `INFO` is
    /// the only way to detect either event.
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        checkpoints::read(&self.db, group, prefix).await
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        checkpoints::swap(&self.db, group, swap).await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        Ok(checkpoints::redate(&self.db, key, expected, new).await?.then_some(new))
    }

    /// Scans the database for a processed message of the group. Gives up with an error after 200,000 keys or five
    /// seconds.
    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        checkpoints::has_processed_messages(&self.db, group).await
    }
}

#[async_trait]
impl Upkeep for RedisInbox {
    /// Migrates schema version 1 keys and stores the current version. The first call incrementally scans all keys in
    /// the database. Stop all processes of version 0.1 first.
    ///
    /// Until this has run, each claim also looks for the message's record under its version 1 key. If the Redis user
    /// may not run `SCAN`, no such key is migrated and the extra lookups continue; [`check`](Self::check) reports this.
    async fn setup(&self) -> Result<()> {
        self.setup_with_progress(&|_| {}).await
    }

    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        upkeep::server_version::require_supported(&self.db).await?;
        self.setup.migrate(&self.db, progress).await
    }

    /// Returns the schema version. Version 1 is detected by sampling about 20,000 keys.
    ///
    /// Version 2 is reported as `None`. It stored no version number and used the current key layout, so it looks the
    /// same as a store on which `setup` has never run.
    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        self.setup.version(&self.db).await
    }

    /// Sets the group's retention, which is the TTL of its records, for this store and its clones. Never lowers a
    /// retention that an earlier call or the [builder](crate::Builder::retention) has set. Unless the builder has set
    /// one, the retention is at least seven days.
    ///
    /// New records get the TTL immediately. To update the existing records, this call incrementally scans all keys in
    /// the database. The store runs one scan at a time, for all groups that need one. If another call is already
    /// waiting for the same group and retention, this call returns after one `SCAN` page.
    ///
    /// A TTL lets a `volatile-*` policy evict the records, so a group's first call fails with
    /// [`ErrorKind::UnsafeServer`] on such a server.
    async fn keep_records_for(&self, group: &ConsumerGroup, retention: Duration) -> Result<()> {
        if self.db.retention_of(group).is_none() {
            durability::require_safe_ttls(&self.db, self.accepted_risks).await?;
        }
        self.ttl_scans.raise(&self.db, group, retention).await
    }

    async fn check(&self) -> Result<Health> {
        check(&self.guards, &self.setup, self.accepted_risks).await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        upkeep::find(&self.db, key).await
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        upkeep::forget(&self.pending, key).await
    }

    /// Deletes old records, whatever their TTL. A whole purge incrementally scans all keys in the database.
    ///
    /// A [background purge](Purge::is_periodic) deletes nothing, because it has given the records a TTL.
    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        purge::step(&self.db, self, purge).await
    }

    /// Counts old records by incrementally scanning all keys in the database.
    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        purge::count_old(&self.db, group, older_than).await
    }

    /// Lists the consumer groups, reading at most 50,000 keys. In a larger database, the result may omit groups that
    /// have few records and no pending messages.
    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        self.setup.require_usable(&self.db).await?;
        let mut groups = upkeep::groups_with_pending(&self.db).await?;
        let statistics = Statistics::read(&self.db, &self.last_estimates).await?;
        groups.extend(statistics.groups.into_keys());
        Ok(groups.into_iter().filter(|group| !group.is_internal()).collect())
    }

    /// Counts the group's records, reading at most 50,000 keys. In a larger database, returns estimates, which are
    /// cached for up to ten seconds.
    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        self.setup.require_usable(&self.db).await?;
        let mut statistics = Statistics::read(&self.db, &self.last_estimates).await?;
        let mut counts = statistics.groups.remove(group).unwrap_or_default();
        counts.is_estimate = statistics.estimated_at.is_some();
        Ok(counts)
    }
}

impl fmt::Debug for RedisInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisInbox")
            .field("prefix", &self.db.keys.prefix)
            .field("retention", &self.db.retention)
            .field("max_transactions", &self.permits.count)
            .finish_non_exhaustive()
    }
}
