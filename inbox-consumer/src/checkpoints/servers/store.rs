//! [`RecordStore`]: the store as checkpoints use it, with time limits.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use inbox_core::for_consumers::{self, CheckpointParts, CheckpointTable};
use inbox_core::store::internal::{AnyUpkeep, fitting};
use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Error, ErrorKind, Inbox, InboxStore,
    Key, MessageId, Processed, Result, Transactions, Upkeep,
};
use parking_lot::Mutex;

use crate::engine::job::collision_id;
use crate::engine::store::{AnyInbox, AnyTx, begin_own, may_have_records, with_store_timeout};

/// How many records are looked up at a time.
const LOOKUP_BATCH_SIZE: usize = 500;

/// The records and checkpoints of one group in one shard.
pub(crate) struct RecordStore {
    inbox: AnyInbox,
    /// Only a consumer with a retention has this.
    upkeep: Option<Inbox<AnyUpkeep>>,
    parts: Mutex<CheckpointParts>,
}

impl RecordStore {
    pub(crate) fn new(inbox: AnyInbox, upkeep: Option<Inbox<AnyUpkeep>>) -> Self {
        Self {
            inbox,
            upkeep,
            parts: Mutex::default(),
        }
    }

    pub(crate) fn group(&self) -> &ConsumerGroup {
        self.inbox.group()
    }

    pub(crate) async fn table(&self) -> Result<CheckpointTable<'_>> {
        let parts = self.parts.lock().clone();
        let table = CheckpointTable::read_again(self, self.group(), parts).await?;
        self.parts.lock().clone_from(table.parts());
        Ok(table)
    }

    /// Returns the deliveries that have no committed record of their own, or an unfinished one.
    pub(crate) async fn find_missing(&self, deliveries: &[Delivery]) -> Result<HashSet<Delivery>> {
        let claims = self.look_up(deliveries.iter().map(Delivery::id).collect()).await?;
        let (mut missing, mut reused) = (HashSet::new(), Vec::new());
        for delivery in deliveries {
            match (
                claims.get(&delivery.id()).and_then(finished_record),
                delivery.fingerprint(),
            ) {
                (None, _) => drop(missing.insert(*delivery)),
                (Some(record), Some(fingerprint))
                    if record.fingerprint.is_some_and(|stored| stored.contradicts(fingerprint)) =>
                {
                    reused.push((*delivery, collision_id(delivery.id(), fingerprint)?));
                }
                (Some(_), _) => {}
            }
        }
        // These are dead letters under an id of their own.
        let claims = self.look_up(reused.iter().map(|(_, id)| *id).collect()).await?;
        reused.retain(|(_, id)| claims.get(id).and_then(finished_record).is_none());
        missing.extend(reused.into_iter().map(|(delivery, _)| delivery));
        Ok(missing)
    }

    /// Returns what a claim of a message would get.
    pub(crate) async fn peek(&self, id: MessageId) -> Result<Claim> {
        Ok(self.look_up([id].into()).await?.remove(&id).unwrap_or(Claim::New))
    }

    /// Returns the age of the oldest record that a purge could delete, if the store tells that.
    pub(crate) async fn oldest_record_age(&self) -> Result<Option<Duration>> {
        let Some(upkeep) = &self.upkeep else { return Ok(None) };
        match with_store_timeout(&self.inbox, upkeep.store().record_ages(self.group())).await {
            Err(error) if error.is_retryable() => Err(error),
            ages => Ok(ages.ok().map(|ages| ages.oldest)),
        }
    }

    /// Commits a record without any effect, unless it exists.
    pub(crate) async fn insert_marker(&self, id: MessageId) -> Result<()> {
        let (tx, _) = self.claim(&[id.into()]).await?;
        with_store_timeout(&self.inbox, self.inbox.store().commit(tx)).await
    }

    fn checkpoint_store(&self) -> Result<&dyn Checkpoints> {
        let unsupported = || Error::new(ErrorKind::Unsupported, "this store keeps no checkpoints");
        self.inbox.store().checkpoints().ok_or_else(unsupported)
    }

    /// A claim that is rolled back is the one look at many records that every store has.
    async fn look_up(&self, ids: BTreeSet<MessageId>) -> Result<BTreeMap<MessageId, Claim>> {
        let sorted: Vec<Delivery> = ids.into_iter().map(Delivery::new).collect();
        let mut claims = BTreeMap::new();
        for chunk in sorted.chunks(fitting(self.inbox.store(), LOOKUP_BATCH_SIZE)) {
            let (tx, results) = self.claim(chunk).await?;
            for_consumers::roll_back(&self.inbox, tx).await?;
            claims.extend(chunk.iter().map(Delivery::id).zip(results));
        }
        Ok(claims)
    }

    /// Not through the inbox, which would count the claims as messages.
    async fn claim(&self, deliveries: &[Delivery]) -> Result<(AnyTx, Vec<Claim>)> {
        let inbox = &self.inbox;
        let mut tx = begin_own(inbox).await?;
        let claims =
            with_store_timeout(inbox, inbox.store().try_claim_batch(&mut tx, inbox.group(), deliveries)).await?;
        Ok((tx, claims))
    }
}

#[async_trait]
impl Checkpoints for RecordStore {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        with_store_timeout(&self.inbox, self.checkpoint_store()?.read_checkpoints(group, prefix)).await
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        with_store_timeout(&self.inbox, self.checkpoint_store()?.swap_checkpoint(group, swap)).await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        with_store_timeout(&self.inbox, self.checkpoint_store()?.redate_record(key, expected, new)).await
    }

    /// Takes any number of ids.
    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        may_have_records(&self.inbox, group, ids).await
    }
}

/// The dead letter of an unfinished record may be among the lost commits.
fn finished_record(claim: &Claim) -> Option<&Processed> {
    match claim {
        Claim::Duplicate(record) if !record.is_unfinished => Some(record),
        _ => None,
    }
}
