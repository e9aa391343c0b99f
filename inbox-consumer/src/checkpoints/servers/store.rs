//! [`RecordStore`]: the store operations that checkpoints need, with timeouts.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem;
use std::time::SystemTime;

use async_trait::async_trait;
use inbox_core::for_consumers::{self, CheckpointParts, CheckpointTable};
use inbox_core::store::internal::fitting;
use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Error, ErrorKind, InboxStore, Key,
    MessageId, Processed, Result, Transactions,
};
use parking_lot::Mutex;

use crate::engine::job::collision_id;
use crate::engine::store::{AnyInbox, AnyTx, begin_own, may_have_records, with_store_timeout};

/// How many records are looked up at a time.
const LOOKUP_BATCH_SIZE: usize = 500;

/// Access to one consumer group's deduplication records and checkpoints in one database.
pub(crate) struct RecordStore {
    inbox: AnyInbox,
    parts: Mutex<CheckpointParts>,
}

impl RecordStore {
    pub(crate) fn new(inbox: AnyInbox) -> Self {
        Self {
            inbox,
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

    /// Returns the deliveries that have no committed record. Two kinds of record do not count:
    ///
    /// - A record marked as unfinished, whose handler's effects may be incomplete.
    /// - A record whose fingerprint contradicts the delivery's, since it belongs to another message.
    pub(crate) async fn find_missing(&self, deliveries: &[Delivery]) -> Result<HashSet<Delivery>> {
        let mut missing = HashSet::new();
        let mut remaining: Vec<_> = deliveries.iter().map(|delivery| (*delivery, delivery.id())).collect();
        while !remaining.is_empty() {
            let claims = self.look_up(remaining.iter().map(|(_, id)| *id).collect()).await?;
            for (delivery, id) in mem::take(&mut remaining) {
                let Some(record) = claims.get(&id).and_then(finished_record) else {
                    missing.insert(delivery);
                    continue;
                };
                // A worker dead-letters a message whose id a different message has, and records it under a new id.
                if let Some(difference) = record.fingerprint.and_then(|stored| delivery.difference_from(stored)) {
                    remaining.push((delivery, collision_id(id, difference)?));
                }
            }
        }
        Ok(missing)
    }

    /// Looks up the record for `id`, without creating one. Returns `Claim::New` if there is none.
    pub(crate) async fn peek(&self, id: MessageId) -> Result<Claim> {
        Ok(self.look_up([id].into()).await?.remove(&id).unwrap_or(Claim::New))
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.inbox.store().pending().is_some()
    }

    /// Inserts and commits a marker record, the [seal](crate::checkpoints::evidence::Seal) or a
    /// [canary](inbox_core::for_consumers::Canary), unless it already exists.
    pub(crate) async fn insert_marker(&self, id: MessageId) -> Result<()> {
        let (tx, _) = self.claim(&[id.into()]).await?;
        with_store_timeout(&self.inbox, self.inbox.store().commit(tx)).await
    }

    fn checkpoint_store(&self) -> Result<&dyn Checkpoints> {
        let unsupported = || Error::new(ErrorKind::Unsupported, "this store keeps no checkpoints");
        self.inbox.store().checkpoints().ok_or_else(unsupported)
    }

    /// Looks up the records for `ids`. Not every store has a batch read, so we try to insert the records (a *claim*),
    /// note which ones already exist, and roll the transaction back.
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

    /// Begins a transaction and tries to insert a record for each delivery. Calls the store directly, because going
    /// through `Inbox` would count these attempts as messages in the metrics.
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

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        with_store_timeout(&self.inbox, self.checkpoint_store()?.has_processed_messages(group)).await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        with_store_timeout(&self.inbox, self.checkpoint_store()?.redate_record(key, expected, new)).await
    }

    /// Accepts any number of ids, unlike the store's own method, which is limited to one batch.
    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        may_have_records(&self.inbox, group, ids).await
    }
}

/// Returns the existing record that `claim` found, if that record proves that the message was dealt with.
///
/// A record marked `is_unfinished` proves nothing. The handler ran its own `COMMIT`, so only some of its effects may
/// have been saved. Such a message is normally dead-lettered, but a database restore may have lost the dead letter.
fn finished_record(claim: &Claim) -> Option<&Processed> {
    match claim {
        Claim::Duplicate(record) if !record.is_unfinished => Some(record),
        _ => None,
    }
}
