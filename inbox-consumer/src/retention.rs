//! [`Retention`]: how long a consumer keeps records.

use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_core::for_consumers::{CheckpointTable, answer, purge_from_start};
use inbox_core::{Inbox, Message, Purge, RecordAges, Result, Transactions, Upkeep};

use crate::parts::Shard;
use crate::rows;

/// The longest time between two purges.
const PURGE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The processes of a group that return from a pause begin within this time of each other.
const START: Duration = Duration::from_secs(10 * 60);

/// Calls [`Upkeep::record_ages`].
pub(crate) type Ages<S> = fn(&Inbox<S>) -> BoxFuture<'_, Result<RecordAges>>;

/// Holds functions, because only a consumer with a retention requires that its store implements [`Upkeep`].
pub(crate) struct Retention<S> {
    duration: Duration,
    keep: fn(&Inbox<S>, Duration) -> BoxFuture<'_, Result<()>>,
    pub(crate) ages: Ages<S>,
    newest_age: fn(&Inbox<S>) -> BoxFuture<'_, Result<Duration>>,
    purge: fn(&Shard<S>, Duration) -> Result<BoxFuture<'static, ()>>,
}

impl<S> Retention<S> {
    pub(crate) fn new(duration: Duration) -> Self
    where
        S: Upkeep,
    {
        Self {
            duration,
            keep: |inbox, duration| inbox.store().keep_records_for(inbox.group(), duration),
            ages: |inbox| inbox.store().record_ages(inbox.group()),
            newest_age: |inbox| inbox.store().newest_record_age(inbox.group()),
            purge: |shard, duration| {
                let (interval, purge) = (PURGE_INTERVAL.min(duration / 4), Purge::older_than(duration));
                let idle = shard.started().map(|start| start.idle);
                Ok(Box::pin(purge_from_start(&shard.inbox, interval, purge, idle)?))
            },
        }
    }

    pub(crate) const fn duration(&self) -> Duration {
        self.duration
    }

    /// Returns whether the group has records, if the store tells that.
    pub(crate) async fn finds_records(&self, inbox: &Inbox<S>) -> Result<Option<bool>>
    where
        S: Transactions,
    {
        match answer(inbox, (self.ages)(inbox)).await {
            Err(error) if rows::is_refusal(&error) => Ok(None),
            ages => Ok(Some(ages? != RecordAges::default())),
        }
    }

    pub(crate) const fn age_check(&self) -> AgeCheck {
        AgeCheck(Some(self.duration))
    }

    /// Stops the store from deleting records earlier by itself.
    pub(crate) async fn keep_records(&self, inbox: &Inbox<S>) -> Result<()> {
        (self.keep)(inbox, self.duration).await
    }

    /// Returns for how long the group has not worked. Purges count back from then until this process has caught up.
    pub(crate) async fn idle(&self, inbox: &Inbox<S>, has_log: bool) -> Result<Duration>
    where
        S: Transactions,
    {
        let newest = (self.newest_age)(inbox).await?;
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
    pub(crate) fn purging(&self, shard: &Shard<S>) -> Result<BoxFuture<'static, ()>> {
        (self.purge)(shard, self.duration)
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
#[derive(Default)]
pub(crate) struct AgeCheck(Option<Duration>);

impl AgeCheck {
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
