//! [`KeepRecords`]: applies the consumer's retention to stores whose records expire by TTL.
//!
//! `keep_records_for` does two things. It sets the TTL for new records, which must happen before we process any
//! message. It also sets the TTL of existing records, which can take minutes.
//!
//! To avoid waiting that long, we make two calls at once. A store such as Redis lets only one of them update the
//! existing records, so the other returns quickly. The consumer starts at that point, and the slow call continues in
//! the background.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{BoxFuture, select};
use inbox_core::{Result, Transactions, Upkeep};
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::engine::extension::{Background, Extension};
use crate::engine::parts::Parts;
use crate::group::retention::Retention;

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// How long shutdown waits for the background call that sets the TTL of existing records. Without this wait, a
/// short-lived process might always exit before updating them.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A call of [`Upkeep::keep_records_for`].
type RetentionCall = BoxFuture<'static, Result<()>>;

pub(crate) struct KeepRecords {
    /// For each shard, the call that may still be setting the TTL of existing records. Startup does not wait for the
    /// call, and leaves it here for a background task to finish.
    unfinished: Vec<Arc<Mutex<Option<RetentionCall>>>>,
}

impl KeepRecords {
    pub(crate) fn new(parts: &Parts) -> Self {
        Self {
            unfinished: parts.shards.iter().map(|_| Arc::default()).collect(),
        }
    }
}

#[async_trait]
impl Extension for KeepRecords {
    fn start(&self, parts: &Arc<Parts>, background: &mut Background) -> Result<()> {
        for (shard_index, unfinished) in self.unfinished.iter().cloned().enumerate() {
            if parts.options.retention.is_none() {
                continue;
            }
            let parts = Arc::clone(parts);
            let ended = background.broker_closed.clone();
            background.spawn_finalizer(Box::pin(async move {
                let shard = &parts.shards[shard_index];
                let started = ended.run_until_cancelled(shard.started()).await;
                let call = started.and_then(|()| unfinished.lock().take());
                if let Some((call, retention)) = call.zip(Retention::of(&parts.options, shard)) {
                    finish(call, &retention, &ended).await;
                }
            }));
        }
        Ok(())
    }

    async fn check_shard(&self, parts: &Parts, shard_index: usize) -> Result<()> {
        let shard = &parts.shards[shard_index];
        let Some(retention) = Retention::of(&parts.options, shard) else {
            return Ok(());
        };
        let apply_twice = || async {
            let (first, other) = select(apply_retention(&retention), apply_retention(&retention))
                .await
                .into_inner();
            first.map(|()| other)
        };
        let other = shard.health.retry(apply_twice).await?;
        let expires_records = shard.inbox.store().retention(shard.inbox.group()).is_some();
        *self.unfinished[shard_index].lock() = expires_records.then_some(other);
        Ok(())
    }
}

fn apply_retention(retention: &Retention<'_>) -> RetentionCall {
    let upkeep = retention.upkeep.clone();
    let duration = retention.duration();
    Box::pin(async move { upkeep.store().keep_records_for(upkeep.group(), duration).await })
}

/// Waits for `call` to set the TTL of existing records, and retries transient errors. Gives up after a permanent
/// error, because the periodic purge task makes the same call anyway.
async fn finish(mut call: RetentionCall, retention: &Retention<'_>, ended: &CancellationToken) {
    let group = retention.upkeep.group();
    let extend = async {
        while let Err(error) = (&mut call).await {
            tracing::warn!(
                code = "retention_update_failed",
                %group, error = format!("{error:#}"),
                help = "If this persists, fix the cause in `error`. Until then, existing records may keep their \
                        previous expiry time.",
                "could not update the expiry time of existing deduplication records, retrying later; if they expire \
                 early, duplicates can run"
            );
            if !error.is_retryable() || ended.run_until_cancelled(sleep(RETRY_DELAY)).await.is_none() {
                return;
            }
            call = apply_retention(retention);
        }
    };
    let shutdown_deadline = async {
        ended.cancelled().await;
        sleep(SHUTDOWN_TIMEOUT).await;
        tracing::warn!(
            code = "retention_update_unfinished",
            %group,
            help = "If you set or raised the retention, let a consumer run for longer, so that it can update all \
                    existing records.",
            "the consumer stopped before updating the expiry time of all deduplication records; if they expire early, \
             duplicates can run"
        );
    };
    select(Box::pin(extend), Box::pin(shutdown_deadline)).await;
}
