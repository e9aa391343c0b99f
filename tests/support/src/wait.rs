//! Waits for conditions.

use std::panic::Location;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

/// Waits for a condition, and panics after a minute. `what` describes the condition. For a different timeout, use
/// [`Wait`].
pub async fn eventually(what: &str, holds: impl AsyncFnMut() -> bool) {
    Wait::seconds(60).eventually(what, holds).await;
}

/// The timeout and poll interval for waiting on a condition. A wait that times out panics. Uses tokio's clock, so it
/// works with paused time.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Wait {
    limit: Duration,
    interval: Duration,
    is_strict: bool,
}

impl Wait {
    /// Polls every five milliseconds, and times out after `limit` seconds.
    pub const fn seconds(limit: u64) -> Self {
        Self {
            limit: Duration::from_secs(limit),
            interval: Duration::from_millis(5),
            is_strict: false,
        }
    }

    /// Sets the delay between polls, in milliseconds.
    pub const fn every_millis(mut self, interval: u64) -> Self {
        self.interval = Duration::from_millis(interval);
        self
    }

    /// Applies the timeout even while an asynchronous poll is running. By default, that poll may finish first.
    pub const fn strict(mut self) -> Self {
        self.is_strict = true;
        self
    }

    /// Waits until a condition holds.
    pub async fn until(self, what: &str, mut holds: impl FnMut() -> bool) {
        let start = Instant::now();
        while !holds() {
            sleep(self.next_pause(what, start)).await;
        }
    }

    /// Blocks the thread until a condition holds.
    pub fn block_until(self, what: &str, mut holds: impl FnMut() -> bool) {
        let start = Instant::now();
        while !holds() {
            std::thread::sleep(self.next_pause(what, start));
        }
    }

    /// Waits until an asynchronous condition holds.
    pub async fn eventually(self, what: &str, mut holds: impl AsyncFnMut() -> bool) {
        let start = Instant::now();
        while !self.finish(what, start, Box::pin(holds())).await {
            sleep(self.next_pause(what, start)).await;
        }
    }

    /// Like [`eventually`](Self::eventually), for use in a spawned task, where the compiler cannot prove that an
    /// `AsyncFnMut` returns `Send` futures.
    pub async fn eventually_in_task<F: Future<Output = bool>>(self, what: &str, holds: impl Fn() -> F) {
        let start = Instant::now();
        while !self.finish(what, start, holds()).await {
            sleep(self.next_pause(what, start)).await;
        }
    }

    /// Polls `look` until it returns a value. On a timeout, the panic message names the caller's line.
    #[track_caller]
    pub fn find<T>(self, mut look: impl AsyncFnMut() -> Option<T>) -> impl Future<Output = T> {
        let what = Location::caller().to_string();
        async move {
            let start = Instant::now();
            loop {
                match self.finish(&what, start, Box::pin(look())).await {
                    Some(found) => return found,
                    None => sleep(self.next_pause(&what, start)).await,
                }
            }
        }
    }

    async fn finish<T>(self, what: &str, start: Instant, look: impl Future<Output = T>) -> T {
        if !self.is_strict {
            return look.await;
        }
        let rest = self.limit.saturating_sub(start.elapsed());
        timeout(rest, look).await.unwrap_or_else(|_| self.fail(what))
    }

    fn next_pause(self, what: &str, start: Instant) -> Duration {
        if start.elapsed() >= self.limit {
            self.fail(what);
        }
        self.interval
    }

    fn fail(self, what: &str) -> ! {
        panic!("not within {:?}: {what}", self.limit)
    }
}
