//! [`Retention`]: how long a consumer keeps records.

use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_core::for_consumers::{CheckpointTable, purge_from_start};
use inbox_core::store::internal::AnyUpkeep;
use inbox_core::{Inbox, InboxStore, Message, Purge, RecordAges, Result, Transactions, Upkeep};

use crate::options::Options;
use crate::parts::Shard;
use crate::rows;
use crate::store::{AnyInbox, with_store_timeout};

/// The longest time between two purges.
const PURGE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The processes of a group that return from a pause begin within this time of each other.
const START: Duration = Duration::from_secs(10 * 60);

/// The retention of one shard.
pub(crate) struct Retention<'s> {
    duration: Duration,
    upkeep: &'s Inbox<AnyUpkeep>,
}

impl<'s> Retention<'s> {
    /// Returns `None` if the consumer does not purge.
    pub(crate) fn of(options: &Options, shard: &'s Shard) -> Option<Self> {
        Some(Self {
            duration: options.retention?,
            upkeep: shard.upkeep.as_ref()?,
        })
    }

    pub(crate) const fn duration(&self) -> Duration {
        self.duration
    }

    /// Returns whether the group has records, if the store tells that.
    pub(crate) async fn finds_records(&self, inbox: &AnyInbox) -> Result<Option<bool>> {
        match with_store_timeout(inbox, self.upkeep.store().record_ages(inbox.group())).await {
            Err(error) if rows::is_refusal(&error) => Ok(None),
            ages => Ok(Some(ages? != RecordAges::default())),
        }
    }

    /// Stops the store from deleting records earlier by itself.
    pub(crate) async fn keep_records(&self, inbox: &AnyInbox) -> Result<()> {
        self.upkeep.store().keep_records_for(inbox.group(), self.duration).await
    }

    /// Returns for how long the group has not worked. Purges count back from then until this process has caught up.
    pub(crate) async fn idle(&self, inbox: &AnyInbox, has_log: bool) -> Result<Duration> {
        let newest = self.upkeep.store().newest_record_age(inbox.group()).await?;
        let Some(store) = inbox.store().checkpoints().filter(|_| has_log) else {
            return Ok(newest);
        };
        match CheckpointTable::read(store, inbox.group())
            .await
            .and_then(|table| rest(&table))
        {
            Ok(rest) => Ok(newest.max(rest)),
            Err(error) if rows::is_refusal(&error) => Ok(newest),
            Err(error) => Err(error),
        }
    }

    /// Returns a future that deletes old records until it is dropped, or an error if the retention is zero.
    pub(crate) fn purging(&self, shard: &Shard) -> Result<BoxFuture<'static, ()>> {
        let interval = PURGE_INTERVAL.min(self.duration / 4);
        let idle = shard.started().map(|start| start.idle);
        Ok(Box::pin(purge_from_start(
            self.upkeep,
            interval,
            Purge::older_than(self.duration),
            idle,
        )?))
    }
}

/// Returns for how long a closed checkpoint has waited for a consumer. The newest record does not tell that, because another process
/// may have just begun. A checkpoint that consumers have left closed while they wrote canaries is not in use.
fn rest(table: &CheckpointTable<'_>) -> Result<Duration> {
    let age = |time| table.now().duration_since(time).unwrap_or_default();
    let checkpoints = table.checkpoints()?;
    let closed = checkpoints.iter().filter(|one| !one.is_open && !one.is_released);
    let longest = closed.map(|one| age(one.complete_at)).max().unwrap_or_default();
    let canaries = table.notes()?.canaries;
    let last_work = canaries
        .iter()
        .map(|canary| age(canary.at))
        .filter(|age| *age > START)
        .min();
    Ok(last_work.map_or(longest, |last| longest.min(last)))
}

/// Warns once of a message that no checkpoint covers, and that is older than the records. Such a message
/// still runs, because it looks the same as one from a long backlog.
pub(crate) struct AgeCheck(Option<Duration>);

impl AgeCheck {
    pub(crate) const fn new(retention: Option<Duration>) -> Self {
        Self(retention)
    }

    pub(crate) fn look_at(&mut self, message: &Message) {
        let age = || SystemTime::now().duration_since(message.published_at?).ok();
        if let Some(retention) = self.0.take_if(|retention| age() > Some(*retention)) {
            tracing::warn!(
                message_id = message.original_id,
                origin = message.origin,
                ?retention,
                "the broker delivers messages that are older than the retention, so their effects can be repeated; unless \
                 this is a backlog that the group has never had, stop the consumer and move the subscription forward, and keep \
                 records for longer than the broker keeps messages"
            );
        }
    }
}
