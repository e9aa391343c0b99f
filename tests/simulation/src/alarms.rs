//! [`Alarm`]: what the consumers have logged for an operator.

use std::ops::Range;

use tokio::time::Instant;

#[derive(Debug, Clone)]
pub struct Alarm {
    pub at: Instant,
    pub kind: Kind,
    /// `None` if it is about the whole group.
    pub place: Option<(usize, Range<u64>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An error says that effects may be missing.
    Missing,
    /// A warning says that the subscription has passed messages, which a restore may have lost.
    Passed,
    /// An error says that messages in doubt become dead letters.
    InDoubt,
    /// A warning says that a message is older than the records.
    OldMessage,
}

impl Alarm {
    pub fn names(&self, partition: usize, position: u64) -> bool {
        (self.place.iter()).any(|(own, positions)| *own == partition && positions.contains(&position))
    }
}
