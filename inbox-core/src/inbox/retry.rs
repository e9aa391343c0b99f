//! [`RetryPolicy`].

use std::num::NonZeroU32;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// How often to run a transaction again after a [retryable](crate::Error::is_retryable) failure, and how long to pause
/// before each attempt.
///
/// The default is ten attempts with pauses that double from 10 ms to 1 s. They take a few seconds in total, which is
/// enough for deadlocks, busy locks and reconnects. If the database is unavailable for longer, do not acknowledge the
/// message, so that the broker delivers it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    attempts: NonZeroU32,
    first_pause: Duration,
    longest_pause: Duration,
}

impl RetryPolicy {
    /// Creates a policy with a single attempt.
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

    /// Sets the first and the longest pause. Each pause is twice as long as the previous one. Random jitter makes each
    /// pause longer, up to twice its length.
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

    /// Returns the pause after this many failures, with jitter.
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

    /// Returns the pauses between all attempts.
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
