//! [`Conflicts`]: tracks how often and for how long a message has conflicted with other transactions. Does no I/O.
//!
//! A conflict or lock timeout is not the message's fault. After the first few conflicts we rerun the transaction
//! immediately, because the competing transaction has usually finished by then. Further conflicts suggest a long-held
//! row lock, such as that of a crashed process's transaction. The message then *backs off*: it reruns after growing
//! delays while other messages continue.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, RetryPolicy};

/// After this many conflicts in a row, we stop rerunning the same batch immediately. Instead, we split the batch or
/// delay the conflicting message.
const MAX_CONSECUTIVE_CONFLICTS: u32 = 3;

/// How long a message may keep backing off from conflicts before its attempt fails.
///
/// A crashed process can leave a transaction open that still holds locks. By default, MongoDB aborts such a transaction
/// within 90 seconds, so we wait longer than that.
pub(crate) const CONFLICT_TIMEOUT: Duration = Duration::from_secs(120);

const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Returns whether `error` was caused by contention with another transaction.
pub(crate) const fn is_contention(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Conflict | ErrorKind::Busy | ErrorKind::InFlight
    )
}

/// The conflicts of a message in its current attempt.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Conflicts {
    count: u32,
    /// How long the message has been backing off, or `None` if it is not backing off.
    ///
    /// This is the sum of its backoff delays and its failed reruns. Wall-clock time would be too long, because it
    /// includes outages and times when an operator paused the consumer.
    backoff_total: Option<Duration>,
}

impl Conflicts {
    pub(crate) const fn has_any(self) -> bool {
        self.count > 0 || self.is_backing_off()
    }

    /// Returns whether the message has had only a few conflicts. A few conflicts may just be bad timing, whereas more
    /// suggest that another transaction is holding a lock for a long time.
    pub(crate) const fn is_below_threshold(self) -> bool {
        self.count < MAX_CONSECUTIVE_CONFLICTS && !self.is_backing_off()
    }

    /// Returns whether a transaction that just failed with `error` should rerun immediately with the same batch.
    ///
    /// Only conflicts qualify. A lock timeout suggests a long-held lock, which an immediate rerun would just wait for
    /// again.
    pub(crate) fn allows_immediate_rerun(self, error: &Error) -> bool {
        error.kind() == ErrorKind::Conflict
            && !self.is_backing_off()
            && (self.count + 1) % MAX_CONSECUTIVE_CONFLICTS != 0
    }

    pub(crate) const fn is_backing_off(self) -> bool {
        self.backoff_total.is_some()
    }

    pub(crate) fn backoff_duration(self) -> Duration {
        self.backoff_total.unwrap_or_default()
    }

    pub(crate) const fn increment(&mut self) {
        self.count = self.count.saturating_add(1);
    }

    /// Starts or continues the backoff after a conflicting transaction that took `elapsed`. Returns the delay before
    /// the message's next transaction.
    pub(crate) fn back_off(&mut self, elapsed: Duration) -> Duration {
        let total = self.backoff_total.map_or(Duration::ZERO, |total| total + elapsed);
        // Each delay is a third of the time spent so far, plus jitter. If delays doubled instead, a few unlucky
        // messages would wait far longer than the contention lasts.
        let delay = (total / 3).clamp(MIN_BACKOFF, MAX_BACKOFF);
        let delay = RetryPolicy::never().with_pauses(delay, delay).pause_after(1);
        self.backoff_total = Some(total + delay);
        delay
    }
}
