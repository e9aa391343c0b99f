//! The requests of a [`StoreSource`](super::StoreSource).

use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::local_enqueues;
use inbox_core::{Lease, PendingMessage, PendingState, Result, Take, Transactions, for_consumers};
use tokio::time::{Instant, sleep};

use super::postpone_batcher::PostponeBatch;
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::with_store_timeout;
use crate::engine::worker::{DueTimes, NextConsumer};

/// Bounds of the backoff before reconnecting the notification listener.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Due messages of one shard.
#[derive(Default)]
pub(crate) struct Taken {
    pub(super) shard: usize,
    pub(super) messages: Vec<PendingMessage>,
    /// The shards whose dequeue failed. The caller is responsible for retrying them.
    pub(super) failed: Vec<usize>,
}

/// Dequeues from each shard in turn, until one returns messages.
pub(super) async fn take(parts: &Parts, shards: Vec<usize>, take: Take) -> Result<Taken> {
    let mut taken = Taken::default();
    for shard in shards {
        match request(&parts.shards[shard], take).await {
            Ok(messages) if messages.is_empty() => {}
            Ok(messages) => {
                (taken.shard, taken.messages) = (shard, hold_leases(parts, shard, messages)?);
                break;
            }
            Err(_) => taken.failed.push(shard),
        }
    }
    Ok(taken)
}

/// Retries a dequeue on one shard until the shard responds.
pub(super) async fn take_after_outage(parts: &Parts, shard: usize, take: Take) -> Result<Taken> {
    let store = &parts.shards[shard];
    // An operator may pause the group during the outage, so check before each retry.
    let request = || async move {
        if store.pause.is_on() {
            Ok(Vec::new())
        } else {
            request(store, take).await
        }
    };
    let messages = store.health.retry(request).await?;
    Ok(Taken {
        shard,
        messages: hold_leases(parts, shard, messages)?,
        failed: Vec::new(),
    })
}

async fn request(shard: &Shard, mut take: Take) -> Result<Vec<PendingMessage>> {
    let inbox = &shard.inbox;
    let Some(store) = inbox.store().pending() else {
        return Ok(Vec::new());
    };
    take.limit = shard.take_limit.limit(take.limit);
    let request = async {
        shard.leases.renew_if_expired().await?;
        store.take_batch(inbox.group(), take).await
    };
    let started_at = Instant::now();
    let result = with_store_timeout(inbox, request).await;
    match &result {
        Ok(messages) => shard.take_limit.record_success(messages.len(), started_at.elapsed()),
        Err(_) => shard.take_limit.record_failure(take.limit, started_at.elapsed()),
    }
    if result
        .as_ref()
        .is_ok_and(|messages| finds_no_expired_lease(take, messages))
    {
        shard.no_expired_lease.notify_waiters();
    }
    result
}

/// Returns whether a dequeue's result proves that the store had no message with an expired lease to hand out.
///
/// An empty result proves it. With `isolates_interrupted`, the store returns a message with an expired lease before any
/// other, so a result that starts with an ordinary waiting message proves it too.
fn finds_no_expired_lease(take: Take, messages: &[PendingMessage]) -> bool {
    let first = messages.first();
    first.is_none_or(|first| take.isolates_interrupted && first.state == PendingState::Waiting)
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

/// Returns messages to the store without counting their attempts.
pub(crate) async fn release(shard: &Shard, leases: Vec<Lease>) -> Result<()> {
    shard
        .health
        .retry(|| for_consumers::release(&shard.inbox, &leases))
        .await?;
    for lease in leases {
        shard.leases.forget(lease);
    }
    Ok(())
}

/// Like [`release`], but delays the messages and stores `reason` as their error.
pub(super) async fn postpone(shard: &Shard, reason: String, batch: PostponeBatch) -> Result<DueTimes> {
    let request = || for_consumers::postpone(&shard.inbox, &batch.leases, &reason, batch.delay);
    shard.health.retry(request).await?;
    for lease in batch.leases {
        shard.leases.forget(lease);
    }
    let mut due_times = DueTimes::default();
    // Schedule a poll for when the messages become due, unless we want another instance to get them. If we polled at
    // exactly that moment, we would always get them back ourselves.
    if batch.next_consumer == NextConsumer::Any {
        due_times.due.push(batch.delay);
    }
    Ok(due_times)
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
