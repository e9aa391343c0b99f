//! [`Due`], the due time of a message stored by [`Pending::replace`](crate::Pending::replace).

use std::time::{Duration, SystemTime};

use crate::error::{Error, ErrorKind};

/// When a message is due, by the store's clock. See [`Pending::replace`](crate::Pending::replace).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// Due this long after the message is stored.
    After(Duration),
    /// Due at this time, or as soon as the message is stored if the time has already passed.
    At(SystemTime),
}

impl Due {
    /// Returns how long a message waits if it is stored at the time `now`.
    pub fn delay(self, now: SystemTime) -> Duration {
        match self {
            Self::After(delay) => delay,
            Self::At(time) => time.duration_since(now).unwrap_or_default(),
        }
    }
}

/// Returns the `Unsupported` error for a store that does not implement `missing`, which timers, schedules and
/// cancellation need.
pub(crate) fn replace_unsupported(missing: &str) -> Error {
    let text = format!(
        "this store has no timers or schedules, and cannot cancel messages; ask its author to implement `{missing}`"
    );
    Error::new(ErrorKind::Unsupported, text)
}
