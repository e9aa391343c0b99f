//! Warnings and errors about one message.
//!
//! The message's span has the level `info`, so a log with the level `warn` leaves its fields out. With a higher level, every
//! message would pay for the span. So these events name the message themselves.

use std::time::Duration;

use inbox_core::ConsumerGroup;
use tokio::time::Instant;
use tracing::Span;

/// A message gets its first warning when it has waited this much longer than it should.
pub(crate) const WARN_THRESHOLD: Duration = Duration::from_secs(10);

/// The time between two warnings of one message. Thousands of messages can wait for the same lock.
const REPEAT_INTERVAL: Duration = Duration::from_secs(120);

/// Returns how many warnings a wait of this length gets.
pub(crate) fn warning_count(wait: Duration) -> u64 {
    let since_first = wait.checked_sub(WARN_THRESHOLD);
    since_first.map_or(0, |time| 1 + time.as_secs() / REPEAT_INTERVAL.as_secs())
}

const WARNINGS_PER_INTERVAL: u32 = 60;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A rate limit for warnings. It allows many per interval, because each names a message that an operator may have to check.
pub(crate) struct WarningBudget {
    window_start: Instant,
    count: u32,
}

impl WarningBudget {
    pub(crate) fn new() -> Self {
        Self {
            window_start: Instant::now(),
            count: 0,
        }
    }

    pub(crate) fn try_acquire(&mut self) -> bool {
        if self.window_start.elapsed() >= WARNING_INTERVAL {
            *self = Self::new();
        }
        self.count = self.count.saturating_add(1);
        self.count <= WARNINGS_PER_INTERVAL
    }
}

/// Like `tracing::event`, for a job.
macro_rules! event {
    ($level:ident, $job:expr, $($rest:tt)+) => {
        tracing::event!(
            parent: &$job.span,
            tracing::Level::$level,
            group = %$job.pending.group,
            message_id = &*inbox_core::store::internal::cut_text(&$job.message().original_id),
            subject = &*inbox_core::store::internal::cut_text(&$job.message().subject),
            attempt = $job.message().attempt,
            $($rest)+
        )
    };
}

/// Logs a warning about the job in its first argument.
macro_rules! warning {
    ($($all:tt)+) => { $crate::engine::job::log::event!(WARN, $($all)+) };
}

/// Logs an error about the job in its first argument.
macro_rules! error {
    ($($all:tt)+) => { $crate::engine::job::log::event!(ERROR, $($all)+) };
}

// A plain `use warn` would be ambiguous, because an attribute has that name.
pub(crate) use {error, event, warning as warn};

/// What a warning needs to name a message whose job has ended.
#[derive(Clone)]
pub(crate) struct LogContext {
    pub(crate) span: Span,
    pub(crate) group: ConsumerGroup,
    pub(crate) message_id: String,
}
