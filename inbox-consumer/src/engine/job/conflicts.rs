//! [`Conflicts`]: tracks how often and for how long a message has conflicted with other transactions. Does no I/O.
//!
//! A conflict or lock timeout is not the message's fault. After the first few conflicts we rerun the transaction
//! immediately, because the competing transaction has usually finished by then. Further conflicts suggest a long-held
//! row lock, such as that of a crashed process's transaction. The message then *backs off*: it reruns after growing
//! delays while other messages continue.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, RetryPolicy};

/// After this many conflicts, we split the batch or make the message back off.
const MAX_CONSECUTIVE_CONFLICTS: u32 = 3;

/// An attempt fails once its message has been backing off from conflicts for this long. This outlasts a crashed
/// process's transaction on MongoDB, which by default is aborted within 90 seconds.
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
    /// The total duration of the delays and transactions since the message began to back off. We add these up because
    /// wall-clock time would also include outages and operator pauses.
    backoff_total: Option<Duration>,
}

impl Conflicts {
    pub(crate) const fn has_any(self) -> bool {
        self.count > 0 || self.is_backing_off()
    }

    /// Returns whether the message has had so few conflicts that another may just be bad timing, which running fewer
    /// concurrent transactions would avoid.
    pub(crate) const fn is_below_threshold(self) -> bool {
        self.count < MAX_CONSECUTIVE_CONFLICTS && !self.is_backing_off()
    }

    /// Returns whether a transaction that just failed with `error` should rerun immediately with the same batch. That
    /// is never the case after a lock timeout.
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
        // Grow by a third. Doubling would make a few unlucky messages wait far longer than the contention lasts.
        let delay = (total / 3).clamp(MIN_BACKOFF, MAX_BACKOFF);
        let delay = RetryPolicy::never().with_pauses(delay, delay).pause_after(1);
        self.backoff_total = Some(total + delay);
        delay
    }
}
