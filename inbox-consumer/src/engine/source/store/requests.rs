//! The requests of a [`StoreSource`](super::StoreSource).

use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::local_enqueues;
use inbox_core::{PendingMessage, PendingState, Result, Take, Taken, Transactions, Update, for_consumers};
use tokio::time::{Instant, sleep};

use crate::engine::parts::{Parts, Shard};
use crate::engine::planner::Request;
use crate::engine::store::{MAX_UPDATES, with_store_timeout};

/// Bounds of the backoff before reconnecting the notification listener.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

pub(crate) enum Response {
    Listed(Vec<String>),
    Taken(Take, Taken),
}

pub(super) async fn send(shard: &Shard, request: &Request) -> Result<Response> {
    let (store, group) = (shard.inbox.store().pending(), shard.inbox.group());
    let response = async {
        Ok(match (request, store) {
            (Request::List { .. }, None) => Response::Listed(Vec::new()),
            (Request::Take(take), None) => Response::Taken(take.clone(), Taken::default()),
            (Request::List { before, limit }, Some(store)) => {
                Response::Listed(store.lanes(group, before.as_deref(), *limit).await?)
            }
            (Request::Take(take), Some(store)) => {
                shard.leases.renew_if_expired().await?;
                let taken = store.take_batch(group, take).await?;
                hold_leases(shard, &taken.messages);
                Response::Taken(take.clone(), taken)
            }
        })
    };
    with_store_timeout(&shard.inbox, response).await
}

/// Repeats a failed request until the shard responds. A dequeue asks for a single message, because it may have failed
/// for its size.
pub(super) async fn send_until_recovered(shard: &Shard, mut request: Request) -> Result<Vec<PendingMessage>> {
    if let Request::Take(take) = &mut request {
        take.limit = 1;
    }
    let attempt = || async {
        // An operator may pause the group during the outage.
        if shard.pause.is_on() {
            return Ok(Vec::new());
        }
        Ok(match send(shard, &request).await? {
            Response::Listed(_) => Vec::new(),
            Response::Taken(_, taken) => taken.messages,
        })
    };
    shard.health.retry(attempt).await
}

/// Starts renewing the leases of dequeued messages, and ends the search for those that this process enqueued.
fn hold_leases(shard: &Shard, messages: &[PendingMessage]) {
    // The store returns messages with expired leases before any others.
    if messages.iter().all(|pending| pending.state == PendingState::Waiting) {
        shard.no_expired_lease.notify_waiters();
    }
    if !messages.is_empty() {
        shard
            .leases
            .hold(messages.iter().map(|pending| pending.message.lease()));
        local_enqueues::mark_found(&shard.inbox, messages);
    }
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
