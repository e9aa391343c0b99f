//! [`Conflicts`]: how long a message has lost against other transactions. Pure functions.
//!
//! A conflict or a lock timeout is not the message's own failure. The first few conflicts run again at once, because the rival
//! has usually finished by then. After that, something holds a row, such as the transaction of a crashed process. So the
//! message is *set aside*: it tries again after growing pauses, while other messages continue.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, RetryPolicy};

/// After this many conflicts, a message is set aside, or its batch is split.
const MAX_CONSECUTIVE_CONFLICTS: u32 = 3;

/// An attempt fails after its message was set aside for this long. By default, MongoDB ends the transaction of a crashed
/// process within 90 seconds.
pub(crate) const CONFLICT_TIMEOUT: Duration = Duration::from_secs(120);

const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Returns whether an error says that another transaction was in the way.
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
    /// The sum of the pauses and transactions since the message was set aside. A clock would also count outages, and the
    /// time for which an operator has paused the group.
    backoff_total: Option<Duration>,
}

impl Conflicts {
    pub(crate) const fn has_any(self) -> bool {
        self.count > 0 || self.is_backing_off()
    }

    /// Returns whether the next conflict may be a matter of bad timing, which fewer transactions at once would avoid.
    pub(crate) const fn is_below_threshold(self) -> bool {
        self.count < MAX_CONSECUTIVE_CONFLICTS && !self.is_backing_off()
    }

    /// Returns whether a transaction that has just ended with `error` should run again as it is. One that has waited for a
    /// lock in vain should not.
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

    /// Sets the message aside after a transaction that `elapsed` this long. Returns the pause before its next one.
    pub(crate) fn back_off(&mut self, elapsed: Duration) -> Duration {
        let total = self.backoff_total.map_or(Duration::ZERO, |total| total + elapsed);
        // Doubling would let a few unlucky messages wait for far longer than the contention lasts.
        let delay = (total / 3).clamp(MIN_BACKOFF, MAX_BACKOFF);
        let delay = RetryPolicy::never().with_pauses(delay, delay).pause_after(1);
        self.backoff_total = Some(total + delay);
        delay
    }
}
