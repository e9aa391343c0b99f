//! [`Polling`]: how soon an idle consumer asks the store again.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream, SelectAll};
use inbox_core::for_consumers::Wakeup;
use tokio::sync::watch;
use tokio::time::Instant;

/// About the time from an enqueued message to its commit, if nothing else happens in between.
const SHORTEST_PAUSE: Duration = Duration::from_millis(3);

pub(crate) struct Polling {
    interval: Duration,
    wakeups: SelectAll<BoxStream<'static, Wakeup>>,
    last_wakeup: Option<Instant>,
}

impl Polling {
    pub(crate) fn new(interval: Duration, shards: impl Iterator<Item = watch::Receiver<Wakeup>>) -> Self {
        let next = |mut shard: watch::Receiver<Wakeup>| async {
            shard.changed().await.ok()?;
            let wakeup = *shard.borrow_and_update();
            Some((wakeup, shard))
        };
        Self {
            interval,
            wakeups: shards.map(|shard| stream::unfold(shard, next).boxed()).collect(),
            last_wakeup: None,
        }
    }

    /// Waits until this process enqueues or commits a message. Returns how soon it is likely to be visible.
    pub(crate) async fn woken(&mut self) -> Option<Duration> {
        let wakeup = self.wakeups.next().await?;
        self.last_wakeup = Some(Instant::now());
        Some(match wakeup {
            Wakeup::Enqueued => SHORTEST_PAUSE,
            Wakeup::Committed => Duration::ZERO,
        })
    }

    /// Returns the pause after the store had nothing. It is short after a wake-up, because the commit may still follow.
    pub(crate) fn pause(&self) -> Duration {
        let after = |wakeup: Instant| (3 * wakeup.elapsed()).max(SHORTEST_PAUSE).min(self.interval);
        self.last_wakeup.map_or(self.interval, after)
    }
}
