//! [`Conflicts`]: how long a message has lost against other transactions. Pure functions.
//!
//! A conflict or a lock timeout is not the message's own failure. The first few conflicts run again at once, because the rival
//! has usually finished by then. After that, something holds a row, such as the transaction of a crashed process. So the
//! message is *set aside*: it tries again after growing pauses, while other messages continue.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, RetryPolicy};

/// After this many conflicts, a message is set aside, or its batch is split.
const IN_A_ROW: u32 = 3;

/// An attempt fails after its message was set aside for this long. By default, MongoDB ends the transaction of a crashed
/// process within 90 seconds.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// Returns whether an error says that another transaction was in the way.
pub(crate) const fn is_caused_by_a_rival(error: &Error) -> bool {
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
    aside: Option<Duration>,
}

impl Conflicts {
    pub(crate) const fn exist(self) -> bool {
        self.count > 0 || self.is_set_aside()
    }

    /// Returns whether the next conflict may be a matter of bad timing, which fewer transactions at once would avoid.
    pub(crate) const fn are_few(self) -> bool {
        self.count < IN_A_ROW && !self.is_set_aside()
    }

    /// Returns whether a transaction that has just ended with `error` should run again as it is. One that has waited for a
    /// lock in vain should not.
    pub(crate) fn allow_rerun_after(self, error: &Error) -> bool {
        error.kind() == ErrorKind::Conflict && !self.is_set_aside() && (self.count + 1) % IN_A_ROW != 0
    }

    pub(crate) const fn is_set_aside(self) -> bool {
        self.aside.is_some()
    }

    pub(crate) fn lasted(self) -> Duration {
        self.aside.unwrap_or_default()
    }

    pub(crate) const fn count_one(&mut self) {
        self.count = self.count.saturating_add(1);
    }

    /// Sets the message aside after a transaction that `took` this long. Returns the pause before its next one.
    pub(crate) fn set_aside(&mut self, took: Duration) -> Duration {
        let lasted = self.aside.map_or(Duration::ZERO, |lasted| lasted + took);
        // Doubling would let a few unlucky messages wait for far longer than the contention lasts.
        let pause = (lasted / 3).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        let pause = RetryPolicy::never().with_pauses(pause, pause).pause_after(1);
        self.aside = Some(lasted + pause);
        pause
    }
}
