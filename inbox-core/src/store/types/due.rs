//! [`Due`]: when a message that [replaces](crate::Pending::replace) another one can be taken.

use std::time::{Duration, SystemTime};

use crate::error::{Error, ErrorKind};

/// When a message is due, by the store's clock. See [`Pending::replace`](crate::Pending::replace).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// This long after it is stored.
    After(Duration),
    /// At this time, or when it is stored if the time has passed.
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

/// Returns the error of a store that lacks a method.
pub(crate) fn replace_unsupported(method: &str) -> Error {
    let text = format!(
        "this store has no timers or schedules, and cannot cancel messages; ask its author to implement `{method}`"
    );
    Error::new(ErrorKind::Unsupported, text)
}
