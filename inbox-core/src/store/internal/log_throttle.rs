//! [`LogThrottle`]: keeps a recurring situation from flooding the log.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Allows a fixed number of log lines per interval, by default one. An interval begins with its first line.
#[derive(Debug)]
pub struct LogThrottle {
    lines: u64,
    window: Mutex<Option<Window>>,
}

#[derive(Debug)]
struct Window {
    began: Instant,
    /// The number of requests for a line, including refused ones.
    requests: u64,
}

impl Default for LogThrottle {
    fn default() -> Self {
        Self::new(1)
    }
}

impl LogThrottle {
    /// Creates a throttle that allows this many lines per interval.
    pub const fn new(lines: u64) -> Self {
        let window = Mutex::new(None);
        Self { lines, window }
    }

    /// Returns whether the caller may log a line now.
    pub fn allows(&self, interval: Duration) -> bool {
        self.request(interval).is_some()
    }

    /// If the caller may log a line now, returns how many lines were refused since the previous one.
    pub fn request(&self, interval: Duration) -> Option<u64> {
        let (mut window, began) = (self.window(), Instant::now());
        if let Some(current) = window.as_mut().filter(|current| current.began.elapsed() < interval) {
            current.requests += 1;
            return (current.requests <= self.lines).then_some(0);
        }
        let previous = window.replace(Window { began, requests: 1 });
        Some(previous.map_or(0, |previous| previous.requests.saturating_sub(self.lines)))
    }

    /// Ends the current interval.
    pub fn reset(&self) {
        *self.window() = None;
    }

    fn window(&self) -> MutexGuard<'_, Option<Window>> {
        self.window.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn first_line_of_an_interval_reports_the_refused_ones() {
        let (throttle, interval) = (LogThrottle::new(2), Duration::from_secs(60));
        let requests = || [(); 5].map(|()| throttle.request(interval));
        assert_eq!(requests(), [Some(0), Some(0), None, None, None]);
        tokio::time::advance(interval).await;
        assert_eq!(requests(), [Some(3), Some(0), None, None, None]);
    }
}
