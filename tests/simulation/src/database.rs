//! [`Database`]: a [`MemoryInbox`] behind the network, which can be restored and can fail over. It tells the truth each commit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::store::Due;
use inbox_core::store::UnfinishedEnqueues;
use inbox_core::{
    Acquired, Checkpoint, CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Error,
    ErrorKind, InboxStore, Key, Lease, MemoryInbox, MemoryTx, MessageId, Pending, PendingChange, PendingCounts,
    PendingMessage, PendingState, Purge, Purged, Record, RecordAges, Result, Revision, Take, Taken, Transactions,
    Update, Upkeep, async_trait,
};
use parking_lot::Mutex;

use crate::broker::Ids;
use crate::network::{Network, unavailable};
use crate::truth::{Contents, Deleter, Effect, Place, Truth};

pub const GROUP: &str = "billing";

pub fn group() -> ConsumerGroup {
    GROUP.try_into().unwrap()
}

/// One process's connection.
#[derive(Clone)]
pub struct Database {
    server: Arc<Mutex<Server>>,
    pub place: Place,
    truth: Truth,
    /// `None` for the operator, whose requests always work.
    pub network: Option<Network>,
    has_checkpoints: bool,
    pub quirks: Arc<Mutex<Quirks>>,
}

/// What only scripted tests ask of a database. All its connections share this.
#[derive(Default)]
pub struct Quirks {
    /// The error of each use of the checkpoints.
    pub refusal: Option<ErrorKind>,
    /// The store says that its records expire after this time.
    pub expiry: Option<Duration>,
    /// So many of the next writes that open a checkpoint or move it on fail their comparison.
    pub failing_swaps: u32,
    /// A record that a handler has committed too early.
    pub unfinished: Option<MessageId>,
    /// The store cannot keep pending messages.
    pub lacks_pending: bool,
}

impl Quirks {
    fn allow_checkpoints(&self) -> Result<()> {
        let refuse = |kind| Err(Error::new(kind, "simulation: no checkpoints"));
        self.refusal.map_or(Ok(()), refuse)
    }

    /// Returns whether this write is one of the failing ones, and counts it.
    fn take_failure(&mut self, swap: &CheckpointSwap<'_>) -> bool {
        let state = |text: Option<&str>| {
            let row: Checkpoint = serde_json::from_str(text?).ok()?;
            Some((row.next, row.is_open))
        };
        let fails = self.failing_swaps > 0 && state(swap.expected) != state(swap.new);
        self.failing_swaps -= u32::from(fails);
        fails
    }
}

struct Server {
    memory: MemoryInbox,
    timeline: u32,
    /// Transactions from before a restore fail.
    restores: u32,
}

pub struct Backup {
    memory: MemoryInbox,
    contents: Contents,
}

impl Backup {
    pub async fn has_pending_messages(&self) -> bool {
        !self
            .memory
            .list_pending(&group(), None, None, 1)
            .await
            .unwrap()
            .is_empty()
    }
}

pub struct Tx {
    memory: MemoryTx,
    pub shard: usize,
    restores: u32,
    claimed: Vec<MessageId>,
    pub effects: Vec<Effect>,
}

impl Database {
    /// All databases are copies of one that is `empty`, so that their clocks agree.
    pub fn new(empty: &MemoryInbox, place: Place, truth: Truth) -> Self {
        let server = Server {
            memory: empty.backup(),
            timeline: 0,
            restores: 0,
        };
        Self {
            server: Arc::new(Mutex::new(server)),
            place,
            truth,
            network: None,
            has_checkpoints: true,
            quirks: Arc::default(),
        }
    }

    pub fn connect(&self, network: &Network, has_checkpoints: bool) -> Self {
        Self {
            network: Some(network.clone()),
            has_checkpoints,
            ..self.clone()
        }
    }

    pub fn backup(&self) -> Backup {
        Backup {
            memory: self.memory().backup(),
            contents: self.truth.lock().contents(self.place).clone(),
        }
    }

    /// Only a failover changes the timeline. A dump is restored into the same server.
    pub fn restore(&self, backup: &Backup, is_failover: bool) {
        let server = &mut *self.server.lock();
        server.memory = backup.memory.backup();
        server.restores += 1;
        server.timeline += u32::from(is_failover);
        self.truth.lock().restored(self.place, backup.contents.clone());
    }

    /// Restores all but the checkpoints.
    pub async fn restore_records(&self, backup: &Backup) {
        let rows = self.read_checkpoints(&group(), "").await.unwrap().rows;
        self.restore(backup, false);
        self.replace_checkpoints(&rows).await;
    }

    pub async fn replace_checkpoints(&self, rows: &BTreeMap<String, String>) {
        let group = group();
        let old = self.read_checkpoints(&group, "").await.unwrap();
        for name in old.rows.keys().chain(rows.keys()) {
            let swap = old.swap(name, rows.get(name).map(String::as_str));
            self.swap_checkpoint(&group, swap).await.unwrap();
        }
    }

    /// Deletes old records without a look at the checkpoints, as a user's own job does.
    pub async fn purge_blindly(&self, older_than: Duration) {
        let mut purge = Purge::older_than(older_than);
        purge.group = Some(group());
        self.memory().purge(&purge).await.unwrap();
        self.find_deleted(Deleter::Stranger).await;
    }

    /// Deletes old records as Redis does, where the seal has no time to live.
    pub async fn expire(&self, older_than: Duration) {
        let seal = self.record_time(CheckpointTable::seal_id());
        self.purge_blindly(older_than).await;
        if let Some(time) = seal.filter(|_| self.record_time(CheckpointTable::seal_id()).is_none()) {
            self.put_record(CheckpointTable::seal_id(), time);
        }
    }

    /// Gives a message that moves to this shard its record.
    pub async fn copy_record(&self, id: MessageId) {
        let memory = self.memory();
        let mut tx = memory.begin().await.unwrap();
        let _ = memory.try_claim(&mut tx, &group(), id.into()).await.unwrap();
        memory.commit(tx).await.unwrap();
    }

    async fn find_deleted(&self, deleter: Deleter) {
        let (memory, recorded) = (self.memory(), self.truth.lock().contents(self.place).recorded());
        let is_gone = async |id| memory.find(&Key::new(group(), id)).await.unwrap().is_none();
        for id in recorded {
            let entry = self.truth.lock().ids[&id];
            if is_gone(id).await && is_gone(entry.id_with(Ids::Second)).await {
                self.truth.lock().deleted(self.place, id, deleter);
            }
        }
    }

    pub fn memory(&self) -> MemoryInbox {
        self.server.lock().memory.clone()
    }

    async fn carry(&self) -> Result<()> {
        match &self.network {
            Some(network) => network.carry().await,
            None => Ok(()),
        }
    }

    async fn ask<T>(&self, request: impl AsyncFnOnce(&MemoryInbox) -> Result<T>) -> Result<T> {
        self.carry().await?;
        let answer = request(&self.memory()).await;
        self.carry().await?;
        answer
    }

    fn of(&self, tx: &Tx) -> Result<MemoryInbox> {
        let server = self.server.lock();
        (server.restores == tx.restores)
            .then(|| server.memory.clone())
            .ok_or_else(unavailable)
    }
}

#[async_trait]
impl InboxStore for Database {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let mut claim = self.of(tx)?.try_claim(&mut tx.memory, group, delivery).await?;
        self.of(tx)?;
        if let Claim::Duplicate(record) = &mut claim {
            record.is_unfinished = self.quirks.lock().unfinished == Some(delivery.id());
        }
        if claim == Claim::New && group.as_str() == GROUP {
            tx.claimed.push(delivery.id());
        }
        Ok(claim)
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

#[async_trait]
impl Transactions for Database {
    async fn begin(&self) -> Result<Tx> {
        self.carry().await?;
        let (memory, restores) = (self.memory(), self.server.lock().restores);
        Ok(Tx {
            memory: memory.begin().await?,
            shard: self.place.1,
            restores,
            claimed: Vec::new(),
            effects: Vec::new(),
        })
    }

    fn retention(&self, _: &ConsumerGroup) -> Option<Duration> {
        self.quirks.lock().expiry
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        self.carry().await?;
        self.of(&tx)?.commit(tx.memory).await?;
        (self.truth.lock()).committed(self.place, &tx.claimed, &tx.effects, self.has_checkpoints);
        let unknown = |_| Error::new(ErrorKind::OutcomeUnknown, "simulation: no answer to a commit");
        self.carry().await.map_err(unknown)
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        drop(tx);
        self.carry().await
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut Tx) -> Option<&'t mut UnfinishedEnqueues> {
        self.server.lock().memory.unfinished_enqueues(&mut tx.memory)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = Tx>> {
        (!self.quirks.lock().lacks_pending).then_some(self)
    }
}

#[async_trait]
impl Checkpoints for Database {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        self.ask(async |memory| {
            self.quirks.lock().allow_checkpoints()?;
            let mut rows = memory.read_checkpoints(group, prefix).await?;
            rows.timeline = self.server.lock().timeline.to_string();
            Ok(rows)
        })
        .await
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, mut swap: CheckpointSwap<'_>) -> Result<bool> {
        self.ask(async move |memory| {
            self.quirks.lock().allow_checkpoints()?;
            let fails = self.quirks.lock().take_failure(&swap);
            if fails || swap.timeline != self.server.lock().timeline.to_string() {
                return Ok(false);
            }
            swap.timeline = "memory";
            let is_written = memory.swap_checkpoint(group, swap).await?;
            if is_written {
                self.truth.lock().wrote(self.place, swap.name, swap.new);
            }
            Ok(is_written)
        })
        .await
    }

    async fn has_processed_messages(&self, _: &ConsumerGroup) -> Result<bool> {
        Err(Error::new(ErrorKind::Unsupported, "the simulated store cannot tell"))
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.ask(async |memory| {
            self.quirks.lock().allow_checkpoints()?;
            memory.redate_record(key, expected, new).await
        })
        .await
    }
}

#[async_trait]
impl Upkeep for Database {
    async fn setup(&self) -> Result<()> {
        Ok(())
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        self.ask(async |memory| memory.find(key).await).await
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        let is_deleted = self.memory().forget(key).await?;
        self.find_deleted(Deleter::Stranger).await;
        Ok(is_deleted)
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        self.ask(async |memory| {
            let purged = memory.purge(purge).await?;
            if purged.removed > 0 {
                self.truth.lock().purges.push(tokio::time::Instant::now());
                self.find_deleted(Deleter::Library).await;
            }
            Ok(purged)
        })
        .await
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        self.ask(async |memory| memory.record_ages(group).await).await
    }
}

#[async_trait]
impl Pending for Database {
    async fn park_batch(&self, tx: &mut Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        self.of(tx)?.park_batch(&mut tx.memory, messages).await
    }

    async fn settle_batch(
        &self,
        tx: &mut Tx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        self.of(tx)?.settle_batch(&mut tx.memory, group, leases).await
    }

    async fn replace(
        &self,
        tx: &mut Tx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        self.of(tx)?.replace(&mut tx.memory, key, new).await
    }

    async fn blocked_keys(&self, tx: &mut Tx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        self.of(tx)?.blocked_keys(&mut tx.memory, group, keys).await
    }

    async fn take_batch(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
        self.ask(async |memory| memory.take_batch(group, take).await).await
    }

    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        self.ask(async |memory| memory.acquire(key, lease).await).await
    }

    /// Sends one request per lease, so that a network fault can leave some of the leases unrenewed.
    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        let mut renewed = Vec::new();
        for &lease in leases {
            let request = self.ask(async |memory| memory.renew_batch(group, &[lease], duration).await);
            renewed.extend(request.await?);
        }
        Ok(renewed)
    }

    async fn update_batch(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        self.ask(async |memory| memory.update_batch(group, updates).await).await
    }

    async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        self.ask(async |memory| memory.lanes(group, before, limit).await).await
    }

    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        self.ask(async |memory| memory.change_batch(group, change, messages).await)
            .await
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        self.ask(async |memory| memory.find_pending(key).await).await
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        self.ask(async |memory| memory.list_pending(group, state, after, limit).await)
            .await
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        self.ask(async |memory| memory.count_pending(group).await).await
    }
}
