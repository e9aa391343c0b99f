//! [`Records`]: the store without its type parameter, and with time limits.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use inbox_core::for_consumers::{self, CheckpointParts, CheckpointTable, answer};
use inbox_core::store::internal::fitting;
use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Error, ErrorKind, Inbox, Key,
    MessageId, Processed, Result, Transactions,
};
use parking_lot::Mutex;

use crate::job::separate_id;
use crate::retention::Ages;

/// How many records are looked up at a time.
const CHUNK: usize = 500;

/// The records and checkpoints of one group in one shard.
#[async_trait]
pub(crate) trait Records: Checkpoints {
    fn group(&self) -> &ConsumerGroup;

    async fn table(&self) -> Result<CheckpointTable<'_>>;

    /// Returns the deliveries that have no committed record of their own, or an unfinished one.
    async fn missing(&self, deliveries: &[Delivery]) -> Result<HashSet<Delivery>>;

    /// Returns what a claim of a message would get.
    async fn peek(&self, id: MessageId) -> Result<Claim>;

    /// Returns the age of the oldest record that a purge could delete, if the store tells that.
    async fn age_of_oldest(&self) -> Result<Option<Duration>>;

    /// Commits a record without any effect, unless it exists.
    async fn record(&self, id: MessageId) -> Result<()>;
}

pub(crate) struct Store<S> {
    inbox: Inbox<S>,
    /// Only a consumer with a retention has this.
    ages: Option<Ages<S>>,
    parts: Mutex<CheckpointParts>,
}

impl<S: Transactions> Store<S> {
    pub(crate) fn new(inbox: Inbox<S>, ages: Option<Ages<S>>) -> Self {
        Self {
            inbox,
            ages,
            parts: Mutex::default(),
        }
    }

    fn rows(&self) -> Result<&dyn Checkpoints> {
        let unsupported = || Error::new(ErrorKind::Unsupported, "this store keeps no checkpoints");
        self.inbox.store().checkpoints().ok_or_else(unsupported)
    }

    /// A claim that is rolled back is the one look at many records that every store has.
    async fn look_up(&self, ids: BTreeSet<MessageId>) -> Result<BTreeMap<MessageId, Claim>> {
        let sorted: Vec<Delivery> = ids.into_iter().map(Delivery::new).collect();
        let mut claims = BTreeMap::new();
        for chunk in sorted.chunks(fitting(self.inbox.store(), CHUNK)) {
            let (tx, answers) = self.claim(chunk).await?;
            for_consumers::roll_back(&self.inbox, tx).await?;
            claims.extend(chunk.iter().map(Delivery::id).zip(answers));
        }
        Ok(claims)
    }

    /// Not through the inbox, which would count the claims as messages.
    async fn claim(&self, deliveries: &[Delivery]) -> Result<(S::Tx, Vec<Claim>)> {
        let inbox = &self.inbox;
        let mut tx = answer(inbox, inbox.store().begin()).await?;
        let claims = answer(inbox, inbox.store().try_claim_batch(&mut tx, inbox.group(), deliveries)).await?;
        Ok((tx, claims))
    }
}

#[async_trait]
impl<S: Transactions> Checkpoints for Store<S> {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        answer(&self.inbox, self.rows()?.read_checkpoints(group, prefix)).await
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        answer(&self.inbox, self.rows()?.swap_checkpoint(group, swap)).await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        answer(&self.inbox, self.rows()?.redate_record(key, expected, new)).await
    }

    /// Takes any number of ids.
    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        let Ok(rows) = self.rows() else { return Ok(ids.to_vec()) };
        let mut found = Vec::new();
        for chunk in ids.chunks(CHUNK) {
            found.extend(answer(&self.inbox, rows.may_have_records(group, chunk)).await?);
        }
        Ok(found)
    }
}

#[async_trait]
impl<S: Transactions> Records for Store<S> {
    fn group(&self) -> &ConsumerGroup {
        self.inbox.group()
    }

    async fn table(&self) -> Result<CheckpointTable<'_>> {
        let parts = self.parts.lock().clone();
        let table = CheckpointTable::read_again(self, self.group(), parts).await?;
        self.parts.lock().clone_from(table.parts());
        Ok(table)
    }

    async fn missing(&self, deliveries: &[Delivery]) -> Result<HashSet<Delivery>> {
        let claims = self.look_up(deliveries.iter().map(Delivery::id).collect()).await?;
        let (mut missing, mut reused) = (HashSet::new(), Vec::new());
        for delivery in deliveries {
            match (claims.get(&delivery.id()).and_then(finished), delivery.fingerprint()) {
                (None, _) => drop(missing.insert(*delivery)),
                (Some(record), Some(own)) if record.fingerprint.is_some_and(|other| other != own) => {
                    reused.push((*delivery, separate_id(delivery.id(), own)?));
                }
                (Some(_), _) => {}
            }
        }
        // These are dead letters under an id of their own.
        let claims = self.look_up(reused.iter().map(|(_, id)| *id).collect()).await?;
        reused.retain(|(_, id)| claims.get(id).and_then(finished).is_none());
        missing.extend(reused.into_iter().map(|(delivery, _)| delivery));
        Ok(missing)
    }

    async fn peek(&self, id: MessageId) -> Result<Claim> {
        Ok(self.look_up([id].into()).await?.remove(&id).unwrap_or(Claim::New))
    }

    async fn age_of_oldest(&self) -> Result<Option<Duration>> {
        let Some(ages) = self.ages else { return Ok(None) };
        match answer(&self.inbox, ages(&self.inbox)).await {
            Err(error) if error.is_retryable() => Err(error),
            ages => Ok(ages.ok().map(|ages| ages.oldest)),
        }
    }

    async fn record(&self, id: MessageId) -> Result<()> {
        let (tx, _) = self.claim(&[id.into()]).await?;
        answer(&self.inbox, self.inbox.store().commit(tx)).await
    }
}

/// The dead letter of an unfinished record may be among the lost commits.
fn finished(claim: &Claim) -> Option<&Processed> {
    match claim {
        Claim::Duplicate(record) if !record.is_unfinished => Some(record),
        _ => None,
    }
}
