//! When the consumer stops.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use inbox::{Checkpoint, Inbox, Pending};

use super::source::Source;

/// How long to wait for a checkpoint that does not move. It may be that of another topic.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns whether neither the broker nor the store has work left. Looks in the order in which messages move.
pub(super) async fn is_done<S: Pending>(source: &impl Source, inboxes: &[Inbox<S>]) -> bool {
    let mut is_done = source.is_drained().await.unwrap_or(false);
    for inbox in inboxes {
        let pending = inbox.count_pending().await;
        is_done &= pending.is_ok_and(|pending| pending.waiting + pending.running == 0);
    }
    is_done
}

/// Returns when all [is done](is_done), and `progress` has then stood still for `pause`.
pub(super) async fn idle<S: Pending, P: PartialEq>(
    source: impl Source,
    inboxes: Vec<Inbox<S>>,
    pause: Duration,
    progress: impl Fn() -> P,
) {
    loop {
        let before = progress();
        let is_done = is_done(&source, &inboxes).await;
        tokio::time::sleep(pause).await;
        if is_done && progress() == before {
            return;
        }
    }
}

/// Call this before the consumer runs. Returns a future that ends when it has brought each checkpoint up to date.
///
/// After a restore, the broker has nothing left to deliver, although the database lacks invoices.
pub(super) async fn caught_up<S: Pending>(
    inboxes: Vec<Inbox<S>>,
    subscription: Option<String>,
) -> impl Future<Output = ()> + use<S> {
    let mut behind = checkpoints(&inboxes, subscription.as_deref()).await;
    async move {
        let mut moved_at = Instant::now();
        while !behind.is_empty() && moved_at.elapsed() < PATIENCE {
            tokio::time::sleep(Duration::from_millis(100)).await;
            for (partition, now) in checkpoints(&inboxes, subscription.as_deref()).await {
                let Some(before) = behind.get_mut(&partition) else {
                    continue;
                };
                if now.complete_at > before.complete_at {
                    behind.remove(&partition);
                } else if now.next != before.next {
                    (*before, moved_at) = (now, Instant::now());
                }
            }
        }
    }
}

/// Returns the checkpoints of a subscription that can be read now, by shard and partition.
async fn checkpoints<S: Pending>(
    inboxes: &[Inbox<S>],
    subscription: Option<&str>,
) -> BTreeMap<(usize, String), Checkpoint> {
    let mut all = BTreeMap::new();
    for (shard, inbox) in inboxes.iter().enumerate() {
        for checkpoint in inbox.checkpoints().await.unwrap_or_default() {
            if subscription == Some(&checkpoint.subscription) {
                all.insert((shard, checkpoint.partition.clone()), checkpoint);
            }
        }
    }
    all
}

/// Returns after Ctrl-C.
#[cfg(not(unix))]
pub(super) async fn interrupted() {
    let _ = tokio::signal::ctrl_c().await;
}

/// Returns after Ctrl-C or SIGTERM.
#[cfg(unix)]
pub(super) async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}
