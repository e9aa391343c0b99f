//! Counts the pending messages in the store regularly, for the metrics `inbox.pending.messages` and
//! `inbox.pending.age`.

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

/// How often consumers record their pending messages.
const INTERVAL: Duration = Duration::from_secs(15);

/// Records the pending messages regularly, in an endless loop.
pub async fn keep_recording_pending<S: Transactions>(inbox: Inbox<S>) {
    keep_recording_shards(vec![inbox]).await;
}

/// Like [`keep_recording_pending`], for the sum of several inboxes of one group.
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

/// Records the pending messages of a group that may have no consumer, in a task that related inboxes share. It ends
/// after the store is dropped, or when the group has no messages and these inboxes are dropped with their clones.
/// Does nothing outside a tokio runtime.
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
            // Forget dropped users before the pause, so that one more count follows: a transaction can commit after its
            // outbox was dropped.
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
    /// Whether the stores have said that they have no messages.
    is_empty: bool,
    /// The pause until the next count. It grows with the time of a count: every process counts the whole backlog, which
    /// could keep a slow server busy.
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
    /// Updates the metrics `inbox.pending.messages` and `inbox.pending.age`, which describe the [pending
    /// messages](crate::Pending) of the group. Requires the feature `metrics` or `metrics-0_24`.
    ///
    /// Consumers do this every 15 seconds, or less often if it is slow. If you write the loop yourself, call this
    /// method regularly. It does nothing if the store does not keep pending messages.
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

/// Updates the gauges with the sums of all stores, and returns the number of messages.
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
