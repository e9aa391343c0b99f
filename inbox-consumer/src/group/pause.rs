//! [`PauseWatcher`]: polls whether an operator has [paused](inbox_core::Inbox::pause) the group.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::Result;
use inbox_core::for_consumers::state::INTERVAL_AFTER_REFUSAL;
use inbox_core::for_consumers::{self, meter};
use tokio::time::sleep;

use crate::engine::extension::{Background, Extension};
use crate::engine::parts::{Parts, Shard};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct PauseWatcher;

#[async_trait]
impl Extension for PauseWatcher {
    fn start(&self, parts: &Arc<Parts>, background: &mut Background) -> Result<()> {
        for shard_index in 0..parts.shards.len() {
            let parts = Arc::clone(parts);
            background.spawn(Box::pin(async move { poll_loop(&parts.shards[shard_index]).await }));
        }
        Ok(())
    }

    async fn check_shard(&self, parts: &Parts, shard_index: usize) -> Result<()> {
        poll(&parts.shards[shard_index]).await;
        Ok(())
    }
}

async fn poll_loop(shard: &Shard) {
    shard.started().await;
    let mut interval = POLL_INTERVAL;
    loop {
        let _gauge = shard.pause.is_on().then(|| meter::paused(shard.inbox.group()));
        sleep(interval).await;
        interval = poll(shard).await;
    }
}

/// Refreshes the shard's pause flag from the store, and returns the delay until the next poll. An error leaves the flag
/// unchanged.
async fn poll(
    Shard {
        inbox, health, pause, ..
    }: &Shard,
) -> Duration {
    let is_paused = match for_consumers::is_paused(inbox).await {
        Ok(is_paused) => is_paused,
        Err(error) if error.is_retryable() => return POLL_INTERVAL,
        Err(_) => return INTERVAL_AFTER_REFUSAL,
    };
    health.record_response();
    let group = inbox.group();
    match (pause.set(is_paused), is_paused) {
        (false, true) => tracing::warn!(
            code = "group_paused",
            %group,
            help = "Run `inbox resume` for this group before the broker's retention deletes waiting messages.",
            "an operator paused this consumer group; messages wait until the group is resumed"
        ),
        (true, false) => tracing::info!(%group, "an operator has resumed the group"),
        _ => {}
    }
    POLL_INTERVAL
}
