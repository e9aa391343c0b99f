//! When the consumer stops.

use std::time::Duration;

use inbox::{Inbox, Pending};

use super::source::Source;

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

/// Returns after Ctrl-C or SIGTERM.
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
