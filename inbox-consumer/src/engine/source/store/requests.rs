//! The requests of a [`StoreSource`](super::StoreSource).

use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::local_enqueues;
use inbox_core::{PendingMessage, PendingState, Result, Take, Transactions, Update, for_consumers};
use tokio::time::{Instant, sleep};

use super::lanes::{self, LaneResult};
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::{MAX_UPDATES, with_store_timeout};

/// Bounds of the backoff before reconnecting the notification listener.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Due messages of one shard.
#[derive(Default)]
pub(crate) struct Dequeued {
    pub(super) shard: usize,
    pub(super) messages: Vec<PendingMessage>,
    /// The shards whose dequeue failed. The caller is responsible for retrying them.
    pub(super) failed: Vec<usize>,
    /// Whether any of the shards that we asked has lanes other than the default one.
    pub(super) has_named_lanes: bool,
    /// Whether a shard returned nothing, but may have due messages in a lane that we did not ask for.
    pub(super) needs_another: bool,
}

/// Dequeues from each shard in turn, until one returns messages.
pub(super) async fn take(parts: &Parts, shards: Vec<usize>, take: &Take) -> Result<Dequeued> {
    let mut dequeued = Dequeued::default();
    for shard in shards {
        let Ok(LaneResult { taken, needs_another }) = request(parts, shard, take).await else {
            dequeued.failed.push(shard);
            continue;
        };
        dequeued.has_named_lanes |= taken.has_named_lanes;
        dequeued.needs_another |= needs_another;
        if !taken.messages.is_empty() {
            (dequeued.shard, dequeued.messages) = (shard, hold_leases(parts, shard, taken.messages)?);
            break;
        }
    }
    Ok(dequeued)
}

/// Retries a dequeue on one shard until the shard responds.
pub(super) async fn take_after_outage(parts: &Parts, shard: usize, take: Take) -> Result<Dequeued> {
    let store = &parts.shards[shard];
    // An operator may pause the group during the outage, so check before each retry.
    let request = || async {
        if store.pause.is_on() {
            Ok(LaneResult::default())
        } else {
            request(parts, shard, &take).await
        }
    };
    let messages = store.health.retry(request).await?.taken.messages;
    Ok(Dequeued {
        shard,
        messages: hold_leases(parts, shard, messages)?,
        ..Dequeued::default()
    })
}

async fn request(parts: &Parts, shard_index: usize, take: &Take) -> Result<LaneResult> {
    let shard = &parts.shards[shard_index];
    let Some(store) = shard.inbox.store().pending() else {
        return Ok(LaneResult::default());
    };
    let limit = shard.take_limit.limit(take.limit);
    let request = async {
        shard.leases.renew_if_expired().await?;
        let mut take = take.clone();
        take.limit = limit;
        lanes::take(parts, shard_index, store, take).await
    };
    let started_at = Instant::now();
    let result = with_store_timeout(&shard.inbox, request).await;
    match &result {
        Ok(LaneResult { taken, .. }) => {
            shard
                .take_limit
                .record_success(taken.messages.len(), started_at.elapsed());
            // The store returns messages with expired leases before any others.
            if taken
                .messages
                .iter()
                .all(|pending| pending.state == PendingState::Waiting)
            {
                shard.no_expired_lease.notify_waiters();
            }
        }
        Err(_) => shard.take_limit.record_failure(limit, started_at.elapsed()),
    }
    result
}

/// Starts renewing the leases of dequeued messages, and ends the search for those that this process enqueued.
///
/// Fails if a consumer has dequeued outbox messages, which only a relay may process. The error stops the consumer, and
/// its shutdown releases the leases.
fn hold_leases(parts: &Parts, shard: usize, messages: Vec<PendingMessage>) -> Result<Vec<PendingMessage>> {
    let leases = messages.iter().map(|pending| pending.message.lease());
    parts.shards[shard].leases.hold(leases);
    local_enqueues::mark_found(&parts.shards[shard].inbox, &messages);
    messages.iter().try_for_each(parts.check_taken)?;
    Ok(messages)
}

/// Returns when this process last enqueued a message, in any shard, that it has not dequeued since.
pub(super) fn latest_enqueue(parts: &Parts) -> Option<Instant> {
    let times = parts.shards.iter().map(|shard| local_enqueues::latest(&shard.inbox));
    times.flatten().max()
}

/// Ends leases, and stops renewing them.
pub(crate) async fn give_back(shard: &Shard, updates: &[Update]) -> Result<()> {
    for updates in updates.chunks(MAX_UPDATES) {
        let request = || for_consumers::update(&shard.inbox, updates);
        shard.health.retry(request).await?;
        for update in updates {
            shard.leases.forget(update.lease());
        }
    }
    Ok(())
}

/// Forwards a shard's store notifications and offers to the main loop, reconnecting after errors. Returns if the store
/// does not support listening.
pub(crate) async fn listen_loop(parts: Arc<Parts>, shard: usize) {
    let inbox = &parts.shards[shard].inbox;
    let Some(store) = inbox.store().pending() else { return };
    let mut backoff = MIN_BACKOFF;
    loop {
        let started_at = Instant::now();
        let wake = || parts.notifications.notify_one();
        let Err(error) = parts.offers.scope(store.listen(inbox.group(), &wake)).await else {
            return;
        };
        tracing::debug!(%error, "cannot listen for new messages; polling meanwhile");
        backoff = if started_at.elapsed() > MAX_BACKOFF {
            MIN_BACKOFF
        } else {
            MAX_BACKOFF.min(2 * backoff)
        };
        sleep(backoff).await;
    }
}
