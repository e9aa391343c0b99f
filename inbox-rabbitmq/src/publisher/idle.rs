//! [`IdleChannels`], a pool of reusable publisher channels. Idle channels expire, because a burst of messages with many
//! different subjects can open hundreds of them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// The idle timeout, and also the interval between sweeps. A channel is dropped after one to two such intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Idle channels, each with the time it was last used, oldest first.
#[derive(Debug)]
pub(super) struct IdleChannels<C>(Arc<Mutex<Vec<(C, Instant)>>>);

impl<C: Send + 'static> IdleChannels<C> {
    pub(super) fn new() -> Self {
        let idle = Self(Arc::default());
        let channels = Arc::downgrade(&idle.0);
        tokio::spawn(async move {
            loop {
                sleep(IDLE_TIMEOUT).await;
                let Some(channels) = channels.upgrade() else { return };
                Self(channels).drop_unused();
            }
        });
        idle
    }

    pub(super) fn push(&self, channel: C) {
        self.0.lock().push((channel, Instant::now()));
    }

    pub(super) fn pop(&self) -> Option<C> {
        self.0.lock().pop().map(|(channel, _)| channel)
    }

    /// Drops expired channels, except the most recently used, so that an infrequent message need not wait for a new
    /// one.
    fn drop_unused(&self) {
        let mut channels = self.0.lock();
        let newest = channels.pop();
        channels.retain(|(_, used)| used.elapsed() < IDLE_TIMEOUT);
        channels.extend(newest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn burst_leaves_only_the_channels_that_are_still_used() {
        for burst in [50, 500] {
            let idle = IdleChannels::new();
            (0..burst).for_each(|channel| idle.push(channel));
            for _ in 0..10 {
                for channel in [idle.pop(), idle.pop()] {
                    idle.push(channel.unwrap());
                }
                sleep(IDLE_TIMEOUT / 4).await;
            }
            assert_eq!(idle.0.lock().len(), 2);
            sleep(2 * IDLE_TIMEOUT).await;
            assert_eq!(idle.0.lock().len(), 1);
        }
    }
}
