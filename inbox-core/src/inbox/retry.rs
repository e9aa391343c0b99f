//! [`RetryPolicy`].

use std::num::NonZeroU32;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// How many times to attempt a transaction that fails with a [retryable](crate::Error::is_retryable) error, and how
/// long to back off between attempts.
///
/// The default is ten attempts, with exponential backoff from 10 ms to 1 s. That adds up to a few seconds, which is
/// enough for deadlocks, lock contention and reconnects. If the database is unavailable for longer, do not acknowledge
/// the message, so that the broker delivers it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    attempts: NonZeroU32,
    first_pause: Duration,
    longest_pause: Duration,
}

impl RetryPolicy {
    /// Creates a policy that makes a single attempt and never retries.
    pub const fn never() -> Self {
        Self {
            attempts: NonZeroU32::MIN,
            first_pause: Duration::ZERO,
            longest_pause: Duration::ZERO,
        }
    }

    /// Sets the maximum number of attempts, including the first.
    #[must_use]
    pub const fn with_attempts(mut self, attempts: NonZeroU32) -> Self {
        self.attempts = attempts;
        self
    }

    /// Sets the initial and the maximum backoff delay. The delay doubles after each attempt, and random jitter adds up
    /// to 100% on top.
    #[must_use]
    pub const fn with_pauses(mut self, first: Duration, longest: Duration) -> Self {
        self.first_pause = first;
        self.longest_pause = longest;
        self
    }

    /// Returns the maximum number of attempts.
    pub const fn attempts(&self) -> u32 {
        self.attempts.get()
    }

    /// Returns the backoff delay after the given number of failures, including jitter.
    pub fn pause_after(&self, failures: u32) -> Duration {
        let nth = failures.saturating_sub(1).min(64) as usize;
        self.backoff_builder()
            .without_max_times()
            .build()
            .nth(nth)
            .unwrap_or(self.longest_pause)
    }

    fn backoff_builder(&self) -> ExponentialBuilder {
        ExponentialBuilder::default()
            .with_jitter()
            .with_min_delay(self.first_pause.min(self.longest_pause))
            .with_max_delay(self.longest_pause)
    }

    /// Returns an iterator of backoff delays, one per retry.
    pub(crate) fn backoff(&self) -> ExponentialBackoff {
        self.backoff_builder()
            .with_max_times(self.attempts.get() as usize - 1)
            .build()
    }
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            attempts: const { NonZeroU32::new(10).unwrap() },
            first_pause: Duration::from_millis(10),
            longest_pause: Duration::from_secs(1),
        }
    }
}
