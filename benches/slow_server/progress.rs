//! Watches counters that should keep growing.

use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

pub(crate) struct Progress {
    pub(crate) name: &'static str,
    /// The growth of all counters together, per second.
    pub(crate) rate: f64,
    /// The longest time for which one of them has not grown.
    pub(crate) longest_gap: Duration,
}

/// Counters, with the values at which they start.
pub(crate) struct Watch {
    pub(crate) name: &'static str,
    pub(crate) values: Vec<u64>,
    /// The rate is that of this many messages at most, because further ones have to arrive first.
    pub(crate) backlog: u64,
    pub(crate) interval: Duration,
}

impl Watch {
    pub(crate) async fn run(mut self, time: Duration, read: impl AsyncFn() -> Vec<u64>) -> Progress {
        let began = Instant::now();
        let mut grown_at = vec![began; self.values.len()];
        let (mut growth, mut longest_gap, mut backlog_done) = (0, Duration::ZERO, None);
        let watch = async {
            loop {
                sleep(self.interval).await;
                for ((new, value), grown_at) in read().await.into_iter().zip(&mut self.values).zip(&mut grown_at) {
                    if new > *value {
                        growth += new - *value;
                        longest_gap = longest_gap.max(grown_at.elapsed());
                        (*value, *grown_at) = (new, Instant::now());
                    }
                }
                if growth >= self.backlog {
                    backlog_done.get_or_insert((growth, began.elapsed()));
                }
            }
        };
        let _ = timeout(time, watch).await;
        let (messages, time) = backlog_done.unwrap_or((growth, began.elapsed()));
        Progress {
            name: self.name,
            rate: f64::from(u32::try_from(messages).unwrap_or(u32::MAX)) / time.as_secs_f64(),
            longest_gap: grown_at.iter().map(Instant::elapsed).fold(longest_gap, Duration::max),
        }
    }
}
