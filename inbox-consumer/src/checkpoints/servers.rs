//! The store and the log as a keeper uses them: without type parameters, with time limits, and with failures that say whose
//! they are.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use inbox_core::for_consumers::{self, CheckpointParts, CheckpointTable, answer};
use inbox_core::operators::Anchor;
use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Error, ErrorKind, Inbox, Key, Message,
    MessageId, Result, Transactions,
};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::broker::{Excerpt, FetchLimit, Log, LogProgress};
use crate::outage::ends_run;
use crate::retention::Ages;

const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// How much of a log is read at a time.
const CHUNK: FetchLimit = FetchLimit::new(500, 8 << 20);

/// Why a round has ended early.
#[derive(Debug)]
pub(super) enum Failure {
    Store(Error),
    /// A step needs all shards, and one does not answer.
    Shard(Error),
    /// The broker may work again later.
    Log(Error),
    /// The broker does not let this consumer use its log.
    NoLog(Error),
    /// A handler may have run before, and a person has to decide.
    Loss(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

/// The records and checkpoints of one group in one shard.
#[async_trait]
pub(super) trait Records: Checkpoints {
    fn group(&self) -> &ConsumerGroup;

    async fn table(&self) -> Result<CheckpointTable<'_>>;

    /// Returns the deliveries that have no committed record, an unfinished one, or one with another fingerprint.
    async fn missing(&self, deliveries: &[Delivery]) -> Result<HashSet<Delivery>>;

    /// Returns what a claim of a message would get.
    async fn peek(&self, id: MessageId) -> Result<Claim>;

    /// Returns the age of the oldest record that a purge could delete, if the store tells that.
    async fn age_of_oldest(&self) -> Result<Option<Duration>>;

    /// Commits a record without any effect, unless it exists.
    async fn record(&self, id: MessageId) -> Result<()>;
}

pub(super) struct Store<S> {
    inbox: Inbox<S>,
    /// Only a consumer with a retention has this.
    ages: Option<Ages<S>>,
    parts: Mutex<CheckpointParts>,
}

impl<S: Transactions> Store<S> {
    pub(super) fn new(inbox: Inbox<S>, ages: Option<Ages<S>>) -> Self {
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
        for chunk in sorted.chunks(CHUNK.messages) {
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
        for chunk in ids.chunks(CHUNK.messages) {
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
        let is_recorded = |delivery: &Delivery| match claims.get(&delivery.id()) {
            // Its dead letter may be among the lost commits.
            Some(Claim::Duplicate(record)) if record.is_unfinished => false,
            Some(Claim::Duplicate(record)) => record
                .fingerprint
                .zip(delivery.fingerprint())
                .is_none_or(|(a, b)| a == b),
            _ => false,
        };
        Ok(deliveries.iter().copied().filter(|one| !is_recorded(one)).collect())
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

pub(super) struct Reader {
    pub(super) log: Arc<dyn Log>,
    pub(super) subscription: String,
    has_reported: AtomicBool,
    has_read: AtomicBool,
}

impl Reader {
    pub(super) fn new(log: Arc<dyn Log>) -> Self {
        Self {
            subscription: log.subscription(),
            log,
            has_reported: AtomicBool::new(false),
            has_read: AtomicBool::new(false),
        }
    }

    pub(super) async fn progress(&self) -> Result<Vec<LogProgress>, Failure> {
        let progress = ask(self.log.progress(), &self.has_reported).await?;
        self.has_reported.fetch_or(!progress.is_empty(), Ordering::Relaxed);
        Ok(progress)
    }

    pub(super) async fn end(&self, partition: &str) -> Result<u64, Failure> {
        self.ask_of_messages(self.log.end(partition)).await
    }

    pub(super) async fn message_at(&self, partition: &str, position: u64) -> Result<Option<Message>, Failure> {
        self.ask_of_messages(self.log.message_at(partition, position)).await
    }

    pub(super) async fn read(&self, partition: &str, positions: Range<u64>) -> Result<Excerpt, Failure> {
        let excerpt = self
            .ask_of_messages(self.log.read(partition, positions.clone(), CHUNK))
            .await?;
        if excerpt.end <= positions.start || excerpt.end > positions.end {
            let text = format!(
                "the broker ended its excerpt of {positions:?} at {}; it has a bug",
                excerpt.end
            );
            return Err(Failure::NoLog(Error::new(ErrorKind::Unsupported, text)));
        }
        Ok(excerpt)
    }

    /// Searches from the end, because the positions may be those of hours.
    pub(super) async fn last_among(&self, partition: &str, positions: Range<u64>) -> Result<Option<Anchor>, Failure> {
        let (mut end, mut length, mut last) = (positions.end, CHUNK.messages as u64, None);
        while last.is_none() && positions.start < end {
            let start = end.saturating_sub(length).max(positions.start);
            let mut next = start;
            while next < end {
                let excerpt = self.read(partition, next..end).await?;
                (next, last) = (excerpt.end, last_anchor(&excerpt).or(last));
            }
            (end, length) = (start, length.saturating_mul(2));
        }
        Ok(last)
    }

    async fn ask_of_messages<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T, Failure> {
        let answer = ask(request, &self.has_read).await?;
        self.has_read.store(true, Ordering::Relaxed);
        Ok(answer)
    }
}

pub(super) fn last_anchor(excerpt: &Excerpt) -> Option<Anchor> {
    excerpt
        .messages
        .last()
        .map(|last| Anchor::new(last.receipt, &last.message))
}

async fn ask<T>(request: impl Future<Output = Result<T>>, has_worked: &AtomicBool) -> Result<T, Failure> {
    let silent = |_| Err(Error::new(ErrorKind::Unavailable, "the broker did not answer"));
    match timeout(LOG_TIMEOUT, request).await.unwrap_or_else(silent) {
        Ok(answer) => Ok(answer),
        Err(error) if ends_run(&error, has_worked.load(Ordering::Relaxed)) => Err(Failure::NoLog(error)),
        Err(error) => Err(Failure::Log(error)),
    }
}
