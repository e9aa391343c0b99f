//! [`Alarm`]: what the consumers have logged for an operator.

use std::ops::Range;

use tokio::time::Instant;

#[derive(Debug, Clone)]
pub(crate) struct Alarm {
    pub(crate) at: Instant,
    pub(crate) kind: Kind,
    /// `None` if it is about the whole group.
    pub(crate) place: Option<(usize, Range<u64>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An error says that effects may be missing.
    Missing,
    /// A warning says that the subscription has passed messages, which a restore may have lost.
    Passed,
    /// A warning says that messages in doubt are about to run.
    InDoubt,
    /// A warning says that a message is older than the records.
    OldMessage,
}

impl Alarm {
    pub(crate) fn names(&self, partition: usize, position: u64) -> bool {
        (self.place.iter()).any(|(own, positions)| *own == partition && positions.contains(&position))
    }
}
