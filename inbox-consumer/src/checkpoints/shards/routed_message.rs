//! [`RoutedMessage`]: a message from an excerpt, with its shard.

use inbox_core::Delivery;

use crate::broker::Fetched;

pub(crate) struct RoutedMessage {
    pub(crate) fetched: Fetched<u64>,
    /// One that belongs to none is a dead letter in the first.
    pub(crate) shard: usize,
    pub(super) delivery: Delivery,
}

impl RoutedMessage {
    pub(crate) const fn position(&self) -> u64 {
        self.fetched.receipt
    }

    /// Returns the deliveries whose record makes it a duplicate. It can be a dead letter from before its source had a
    /// fallback.
    pub(super) fn deliveries(&self) -> impl Iterator<Item = Delivery> {
        [self.delivery]
            .into_iter()
            .chain(self.fetched.aliases.position.map(Delivery::new))
    }
}

/// The messages of an excerpt, in their order.
pub(crate) struct RecordLookup {
    pub(crate) recorded: Vec<RoutedMessage>,
    pub(crate) missing: Vec<RoutedMessage>,
}
