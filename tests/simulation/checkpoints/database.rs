//! A database that can be backed up and restored, and that can lose commits without an error.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Error, ErrorKind, InboxStore, Key,
    MessageId, Processed, Purge, Purged, Record, RecordAges, Result, Transactions, Upkeep, async_trait,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(3);

/// What a backup contains. There is one group.
#[derive(Clone, Default)]
pub(super) struct Data {
    pub(super) records: HashMap<MessageId, Instant>,
    pub(super) effects: Vec<String>,
    pub(super) rows: BTreeMap<String, String>,
    /// A record that a handler has committed too early.
    pub(super) unfinished: Option<MessageId>,
}

#[derive(Default)]
pub(super) struct Server {
    pub(super) data: Data,
    timeline: u32,
    /// The error of each use of the checkpoints.
    pub(super) refusal: Option<ErrorKind>,
    /// The store says that its records expire after this time.
    pub(super) expiry: Option<Duration>,
    /// So many of the next writes that open a checkpoint or move it on fail their comparison.
    pub(super) failing_swaps: u32,
}

#[derive(Clone)]
pub(super) struct Database {
    pub(super) server: Arc<Mutex<Server>>,
    created: Instant,
}

#[derive(Default)]
pub(super) struct Tx {
    timeline: u32,
    claimed: Vec<MessageId>,
    pub(super) effects: Vec<String>,
}

impl Database {
    pub(super) fn new() -> Self {
        Self {
            server: Arc::default(),
            created: Instant::now(),
        }
    }

    pub(super) fn backup(&self) -> Data {
        self.server.lock().data.clone()
    }

    /// Restores a backup into the same server, as with a dump.
    pub(super) fn restore(&self, backup: &Data) {
        self.server.lock().data = backup.clone();
    }

    /// Restores a backup that lacks the table of checkpoints.
    pub(super) fn restore_records(&self, backup: &Data) {
        let rows = self.backup().rows;
        self.restore(&Data { rows, ..backup.clone() });
    }

    /// Deletes the records of the first messages, and leaves the canaries.
    pub(super) fn delete_records(&self, count: usize) {
        for number in 0..count {
            let id = MessageId::new(format!("m{number}")).unwrap();
            self.server.lock().data.records.remove(&id);
        }
    }

    /// Promotes a replica behind a pooler. Only open transactions fail.
    pub(super) fn fail_over(&self, replica: &Data) {
        self.restore(replica);
        self.server.lock().timeline += 1;
    }

    async fn checkpoints_allowed(&self) -> Result<()> {
        sleep(ROUND_TRIP).await;
        self.server
            .lock()
            .refusal
            .map_or(Ok(()), |kind| Err(Error::new(kind, "test: no checkpoints")))
    }
}

#[async_trait]
impl InboxStore for Database {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, _: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        if tx.claimed.contains(&delivery.id()) || self.server.lock().data.records.contains_key(&delivery.id()) {
            let at = self.server.lock().data.records.get(&delivery.id()).copied();
            let mut record = Processed::new(at.map(|at| SystemTime::UNIX_EPOCH + (at - self.created)), None);
            record.is_unfinished = self.server.lock().data.unfinished == Some(delivery.id());
            return Ok(Claim::Duplicate(record));
        }
        tx.claimed.push(delivery.id());
        Ok(Claim::New)
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

#[async_trait]
impl Transactions for Database {
    async fn begin(&self) -> Result<Tx> {
        let timeline = self.server.lock().timeline;
        Ok(Tx {
            timeline,
            ..Tx::default()
        })
    }

    fn retention(&self) -> Option<Duration> {
        self.server.lock().expiry
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        sleep(ROUND_TRIP).await;
        {
            let Server { data, timeline, .. } = &mut *self.server.lock();
            if tx.timeline != *timeline || tx.claimed.iter().any(|id| data.records.contains_key(id)) {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    "test: the transaction cannot be serialized",
                ));
            }
            data.records
                .extend(tx.claimed.into_iter().map(|id| (id, Instant::now())));
            data.effects.extend(tx.effects);
        }
        sleep(ROUND_TRIP).await;
        Ok(())
    }

    async fn rollback(&self, _: Tx) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
impl Checkpoints for Database {
    async fn read_checkpoints(&self, _: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        self.checkpoints_allowed().await?;
        let server = self.server.lock();
        let rows = server
            .data
            .rows
            .clone()
            .into_iter()
            .filter(|(name, _)| name.starts_with(prefix));
        let now = SystemTime::UNIX_EPOCH + self.created.elapsed();
        Ok(CheckpointRows::new(rows, now, server.timeline.to_string()))
    }

    async fn swap_checkpoint(&self, _: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        self.checkpoints_allowed().await?;
        let Server {
            data,
            timeline,
            failing_swaps,
            ..
        } = &mut *self.server.lock();
        let next = |text: Option<&str>| Some(text?.split_once("\"next\":")?.1.split_once(',')?.0.to_owned());
        let state = |text: Option<&str>| (next(text), text.is_some_and(|text| text.contains("\"is_open\":true")));
        if *failing_swaps > 0 && state(swap.expected) != state(swap.new) {
            *failing_swaps -= 1;
            return Ok(false);
        }
        if swap.timeline != timeline.to_string() || data.rows.get(swap.name).map(String::as_str) != swap.expected {
            return Ok(false);
        }
        match swap.new {
            Some(text) => data.rows.insert(swap.name.into(), text.into()),
            None => data.rows.remove(swap.name),
        };
        Ok(true)
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.checkpoints_allowed().await?;
        let [expected, at] =
            [expected, new].map(|time| self.created + time.duration_since(SystemTime::UNIX_EPOCH).unwrap());
        let records = &mut self.server.lock().data.records;
        let record = records.get_mut(&key.id()).filter(|time| **time == expected);
        Ok(record.map(|time| *time = at).map(|()| new))
    }
}

#[async_trait]
impl Upkeep for Database {
    async fn setup(&self) -> Result<()> {
        Ok(())
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let exists = self.server.lock().data.records.contains_key(&key.id());
        Ok(exists.then(|| Record::new(key.clone(), Processed::new(None, None))))
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        Ok(self.server.lock().data.records.remove(&key.id()).is_some())
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        let records = &mut self.server.lock().data.records;
        let before = records.len();
        records.retain(|_, at| at.elapsed() < purge.older_than);
        Ok(Purged::new((before - records.len()) as u64, false))
    }

    async fn record_ages(&self, _: &ConsumerGroup) -> Result<RecordAges> {
        let server = self.server.lock();
        let ages = server.data.records.values().map(Instant::elapsed);
        Ok(RecordAges::new(
            ages.clone().max().unwrap_or_default(),
            ages.min().unwrap_or_default(),
        ))
    }
}
