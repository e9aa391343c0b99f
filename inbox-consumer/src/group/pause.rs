//! [`FollowPauses`]: follows an operator's [pause](inbox_core::Inbox::pause) of the group.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::Result;
use inbox_core::for_consumers::state::INTERVAL_AFTER_REFUSAL;
use inbox_core::for_consumers::{self, meter};
use tokio::time::sleep;

use crate::engine::extension::{Background, Extension};
use crate::engine::parts::{Parts, Shard};

const INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct FollowPauses;

#[async_trait]
impl Extension for FollowPauses {
    fn start(&self, parts: &Arc<Parts>, background: &mut Background) -> Result<()> {
        for position in 0..parts.shards.len() {
            let parts = Arc::clone(parts);
            background.spawn(Box::pin(async move { keep_polling(&parts.shards[position]).await }));
        }
        Ok(())
    }

    async fn check_shard(&self, parts: &Parts, position: usize) -> Result<()> {
        poll(&parts.shards[position]).await;
        Ok(())
    }
}

async fn keep_polling(shard: &Shard) {
    shard.started().await;
    let mut interval = INTERVAL;
    loop {
        let _gauge = shard.pause.is_on().then(|| meter::paused(shard.inbox.group()));
        sleep(interval).await;
        interval = poll(shard).await;
    }
}

/// Asks the store, and returns when to do so again. Without an answer, everything stays as it is.
async fn poll(
    Shard {
        inbox, health, pause, ..
    }: &Shard,
) -> Duration {
    let is_on = match for_consumers::is_paused(inbox).await {
        Ok(is_on) => is_on,
        Err(error) if error.is_retryable() => return INTERVAL,
        Err(_) => return INTERVAL_AFTER_REFUSAL,
    };
    health.answered();
    let group = inbox.group();
    match (pause.set(is_on), is_on) {
        (false, true) => tracing::warn!(%group, "an operator has paused the group; `inbox resume` continues it"),
        (true, false) => tracing::info!(%group, "an operator has resumed the group"),
        _ => {}
    }
    INTERVAL
}
