//! Warnings and errors about one message.
//!
//! Each message has an `info` span with fields that identify it. A log that is filtered to `warn` omits that span, so a
//! warning would not say which message it is about. A `warn` span would fix that, but would add overhead to every
//! message. These macros therefore add the identifying fields to each event.

use std::time::Duration;

use inbox_core::ConsumerGroup;
use tracing::Span;

/// How long a message may be stuck behind another transaction before we first warn. If that transaction is processing
/// the same message, we allow the handler timeout on top of this.
pub(crate) const WARN_THRESHOLD: Duration = Duration::from_secs(10);

/// The interval between warnings about the same message. It is long because thousands of messages can be waiting for
/// one lock.
const REPEAT_INTERVAL: Duration = Duration::from_secs(120);

/// Returns how many warnings should have been logged by the time a message has waited for `wait`.
pub(crate) fn warning_count(wait: Duration) -> u64 {
    let since_first = wait.checked_sub(WARN_THRESHOLD);
    since_first.map_or(0, |time| 1 + time.as_secs() / REPEAT_INTERVAL.as_secs())
}

/// The limit for warnings that each identify a message which an operator may have to check. It is therefore generous.
pub(crate) const WARNINGS_PER_INTERVAL: u64 = 60;
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Like `tracing::event!`, but adds the fields that identify a job.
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

/// Logs an expected event about the job in its first argument.
macro_rules! info {
    ($($all:tt)+) => { $crate::engine::job::log::event!(INFO, $($all)+) };
}

/// Logs a warning about the job in its first argument.
macro_rules! warning {
    ($($all:tt)+) => { $crate::engine::job::log::event!(WARN, $($all)+) };
}

/// Logs an error about the job in its first argument.
macro_rules! error {
    ($($all:tt)+) => { $crate::engine::job::log::event!(ERROR, $($all)+) };
}

// The macro is defined as `warning` because `use warn` would be ambiguous with the built-in `#[warn]` attribute.
pub(crate) use {error, event, info, warning as warn};

/// Identifies a message in log events after its job has been dropped.
#[derive(Clone)]
pub(crate) struct LogContext {
    pub(crate) span: Span,
    pub(crate) group: ConsumerGroup,
    pub(crate) message_id: String,
}
