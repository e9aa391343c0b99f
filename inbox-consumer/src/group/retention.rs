//! [`Retention`]: how long a consumer keeps records.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use inbox_core::for_consumers::state::is_refusal;
use inbox_core::for_consumers::{CheckpointTable, purge_from_start};
use inbox_core::store::internal::AnyUpkeep;
use inbox_core::{Inbox, InboxStore, Purge, Result, Upkeep};

use crate::engine::extension::{Background, Extension};
use crate::engine::options::{Checkpointing, Options};
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::{AnyInbox, with_store_timeout};

/// The maximum interval between purges.
const PURGE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// After downtime, we assume that all of a group's processes restart within this window. More recent activity may
/// belong to the same restart, so it does not shorten the measured idle time.
const RESTART_WINDOW: Duration = Duration::from_secs(10 * 60);

/// Deletes old records.
pub(crate) struct PurgeTasks {
    /// For each shard, how long the group had been idle at startup. Unset if the query failed.
    idle: Vec<Arc<OnceLock<Duration>>>,
}

impl PurgeTasks {
    pub(crate) fn new(parts: &Parts) -> Self {
        Self {
            idle: parts.shards.iter().map(|_| Arc::default()).collect(),
        }
    }
}

#[async_trait]
impl Extension for PurgeTasks {
    fn start(&self, parts: &Arc<Parts>, background: &mut Background) -> Result<()> {
        for (shard, idle) in parts.shards.iter().zip(self.idle.clone()) {
            let Some(Retention { duration, upkeep }) = Retention::of(&parts.options, shard) else {
                continue;
            };
            let interval = PURGE_INTERVAL.min(duration / 4);
            let idle = shard.started().map(move |()| idle.get().copied());
            background.spawn(purge_from_start(upkeep, interval, Purge::older_than(duration), idle)?.boxed());
        }
        Ok(())
    }

    async fn check_shard(&self, parts: &Parts, shard_index: usize) -> Result<()> {
        let shard = &parts.shards[shard_index];
        let Some(retention) = Retention::of(&parts.options, shard) else {
            return Ok(());
        };
        let has_log = parts.options.checkpointing != Checkpointing::Off && parts.broker.log().is_some();
        if let Ok(idle) = with_store_timeout(&shard.inbox, retention.idle_time(&shard.inbox, has_log)).await {
            self.idle[shard_index].get_or_init(|| idle);
        }
        Ok(())
    }
}

/// The retention of one shard.
pub(crate) struct Retention<'s> {
    duration: Duration,
    pub(super) upkeep: &'s Inbox<AnyUpkeep>,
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

    /// Returns whether the group has a record without a pending message, or `None` if the store rejects the query.
    pub(crate) async fn has_processed_messages(&self, inbox: &AnyInbox) -> Result<Option<bool>> {
        match with_store_timeout(inbox, self.upkeep.store().record_ages(inbox.group())).await {
            Err(error) if is_refusal(&error) => Ok(None),
            ages => Ok(Some(!ages?.oldest.is_zero())),
        }
    }

    /// Returns how long the group has been idle. For up to ten minutes after startup, purges measure record age from
    /// the start of the idle period, because the broker may still redeliver messages processed just before it.
    async fn idle_time(&self, inbox: &AnyInbox, has_log: bool) -> Result<Duration> {
        let newest = self.upkeep.store().newest_record_age(inbox.group()).await?;
        let Some(store) = inbox.store().checkpoints().filter(|_| has_log) else {
            return Ok(newest);
        };
        match CheckpointTable::read(store, inbox.group())
            .await
            .and_then(|table| checkpoint_idle_time(&table))
        {
            Ok(idle) => Ok(newest.max(idle)),
            Err(error) if is_refusal(&error) => Ok(newest),
            Err(error) => Err(error),
        }
    }
}

/// Returns how long the group has been idle, judging by its closed checkpoints (those with no running consumer and no
/// unfinished deliveries). The age of the newest record can understate this, because another process may have just
/// started.
///
/// Running consumers write canaries (marker records). A checkpoint that stayed closed while they did so is no longer in
/// use, so the result is limited to the age of the last canary before this restart.
fn checkpoint_idle_time(table: &CheckpointTable<'_>) -> Result<Duration> {
    let age = |time| table.now().duration_since(time).unwrap_or_default();
    let checkpoints = table.checkpoints()?;
    let closed = checkpoints
        .iter()
        .filter(|checkpoint| !checkpoint.is_open && !checkpoint.is_released);
    let max_age = closed
        .map(|checkpoint| age(checkpoint.complete_at))
        .max()
        .unwrap_or_default();
    let canaries = table.notes()?.canaries;
    let last_work = canaries
        .iter()
        .map(|canary| age(canary.at))
        .filter(|age| *age > RESTART_WINDOW)
        .min();
    Ok(last_work.map_or(max_age, |last| max_age.min(last)))
}
