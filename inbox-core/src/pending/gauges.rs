//! Periodically counts the store's pending messages to update the `inbox.pending.messages` and `inbox.pending.age`
//! gauges.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::error::Result;
use crate::inbox::Inbox;
use crate::message::ConsumerGroup;
use crate::store::Transactions;
use crate::store::types::PendingState;
use crate::telemetry::meter;

/// The minimum interval between gauge updates, and the timeout for each update.
const INTERVAL: Duration = Duration::from_secs(15);

/// Periodically updates the group's pending-message gauges. Never returns.
pub async fn keep_recording_pending<S: Transactions>(inbox: Inbox<S>) {
    keep_recording_shards(vec![inbox]).await;
}

/// Periodically updates one group's pending-message gauges with the totals across several inboxes, one per shard. Never
/// returns unless `inboxes` is empty.
pub async fn keep_recording_shards<S: Transactions>(inboxes: Vec<Inbox<S>>) {
    let Some(group) = inboxes.first().map(Inbox::group) else {
        return;
    };
    meter::start(group);
    let stores: Vec<Arc<S>> = inboxes.iter().map(|inbox| Arc::clone(&inbox.store)).collect();
    loop {
        let delay = update_gauges(group, &stores).await.delay;
        sleep(delay).await;
    }
}

/// Spawns a task that updates a group's pending-message gauges. Use this for a group that may have no consumer to
/// update them, such as an outbox. Does nothing outside a tokio runtime.
///
/// Inboxes related through `clone` or `for_group` share one task per group. The task ends in either of these cases:
///
/// - The store is dropped.
/// - The group has no pending messages, and every inbox passed to this function has been dropped, including its clones.
pub fn record_in_background<S: Transactions>(inbox: &Inbox<S>) {
    let Ok(runtime) = Handle::try_current() else { return };
    let group = inbox.group().clone();
    let registry = Arc::clone(&inbox.registry);
    if !registry.gauge_tasks.register(&group, &inbox.counters) {
        return;
    }
    meter::start(&group);
    let store = Arc::downgrade(&inbox.store);
    runtime.spawn(async move {
        let mut delay = INTERVAL;
        loop {
            // The task ends once the group is empty and no inbox uses it. But a transaction can still commit a message
            // after the last inbox was dropped. We therefore look for dropped inboxes before the sleep, not after it,
            // so that the final count comes late enough to see that message.
            registry.gauge_tasks.forget_dropped_users(&group);
            sleep(delay).await;
            let Some(store) = store.upgrade() else { return };
            let update = update_gauges(&group, &[store]).await;
            if update.is_empty && registry.gauge_tasks.end_if_unused(&group) {
                return;
            }
            delay = update.delay;
        }
    });
}

struct GaugeUpdate {
    /// Whether the count succeeded and found no pending messages.
    is_empty: bool,
    /// The delay until the next update. The longer this update took, the longer the delay. Every application instance
    /// counts all pending messages, so a fixed interval could keep a slow database permanently busy.
    delay: Duration,
}

async fn update_gauges<S: Transactions>(group: &ConsumerGroup, stores: &[Arc<S>]) -> GaugeUpdate {
    let began = Instant::now();
    let messages = timeout(INTERVAL, record_pending(group, stores)).await;
    if let Ok(Err(error)) = &messages {
        tracing::debug!(%error, "cannot count the pending messages; trying again");
    }
    GaugeUpdate {
        is_empty: matches!(messages, Ok(Ok(0))),
        delay: INTERVAL.max(10 * began.elapsed().min(INTERVAL)),
    }
}

/// # For applications: metrics
impl<S: Transactions> Inbox<S> {
    /// Updates the `inbox.pending.messages` and `inbox.pending.age` gauges, which describe the group's [pending
    /// messages](crate::Pending). Requires the `metrics` or `metrics-0_24` feature.
    ///
    /// Consumers update the gauges every 15 seconds, or less often if counting is slow. If you write your own consumer
    /// loop, call this method periodically. It does nothing if the store does not support pending messages.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::count_pending`](crate::Pending::count_pending). The metrics then keep their
    /// last values.
    pub async fn record_pending(&self) -> Result<()> {
        record_pending(self.group(), std::slice::from_ref(&self.store))
            .await
            .map(drop)
    }
}

/// Updates the gauges with the totals across all `stores`, and returns the total number of pending messages.
async fn record_pending<S: Transactions>(group: &ConsumerGroup, stores: &[Arc<S>]) -> Result<u64> {
    let mut totals: BTreeMap<PendingState, (u64, Duration)> = BTreeMap::new();
    for store in stores {
        let Some(store) = store.pending() else { continue };
        let counts = store.count_pending(group).await?;
        for (state, count, oldest) in [
            (PendingState::Waiting, counts.waiting, counts.oldest_waiting),
            (PendingState::Running, counts.running, counts.oldest_running),
            (PendingState::Dead, counts.dead, counts.oldest_dead),
            (PendingState::Leased, counts.leased, None),
        ] {
            let age = oldest.and_then(|oldest| SystemTime::now().duration_since(oldest).ok());
            let (total, max_age) = totals.entry(state).or_default();
            *total += count;
            *max_age = age.unwrap_or_default().max(*max_age);
        }
    }
    for (state, &(count, age)) in &totals {
        meter::pending(group, *state, count, age);
    }
    Ok(totals.values().map(|(count, _)| count).sum())
}
