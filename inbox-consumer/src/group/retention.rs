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

/// How long we assume that it takes for all of a group's processes to restart after downtime.
///
/// When we measure how long the group was down, we ignore activity within this window. It may come from a process that
/// restarted just before this one.
const RESTART_WINDOW: Duration = Duration::from_secs(10 * 60);

/// Deletes old records.
pub(crate) struct PurgeTasks {
    /// For each shard, how long the group had been idle when this consumer started. The first purges keep records that
    /// much longer. Unset if the query failed.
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

    /// Returns whether the group has finished any message, or `None` if the store rejects the query. `record_ages`
    /// skips messages that are still pending, so a zero age means that none has finished.
    pub(crate) async fn has_processed_messages(&self, inbox: &AnyInbox) -> Result<Option<bool>> {
        match with_store_timeout(inbox, self.upkeep.store().record_ages(inbox.group())).await {
            Err(error) if is_refusal(&error) => Ok(None),
            ages => Ok(Some(!ages?.oldest.is_zero())),
        }
    }

    /// Returns how long the group has been idle.
    ///
    /// After a long downtime, all records look old enough to purge, but the broker may still redeliver the last
    /// messages that were processed. For up to ten minutes after startup, purges therefore keep records longer by the
    /// idle time.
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

/// Estimates how long the group has been down, from its [checkpoints](inbox_core::Checkpoint).
///
/// A consumer [closes](inbox_core::Checkpoint::is_open) its checkpoint when it stops cleanly, so we use the age of the
/// oldest closed checkpoint. The age of the newest record could be too low, because another process may have just
/// restarted and written one.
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
    // A checkpoint can also be old because it is no longer used, while the rest of the group kept running. Running
    // consumers write canaries, so the downtime began no earlier than the last canary before this restart.
    let canaries = table.notes()?.canaries;
    let last_work = canaries
        .iter()
        .map(|canary| age(canary.at))
        .filter(|age| *age > RESTART_WINDOW)
        .min();
    Ok(last_work.map_or(max_age, |last| max_age.min(last)))
}
