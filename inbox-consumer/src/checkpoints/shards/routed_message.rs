//! [`RoutedMessage`]: a message read from the log, with the index of the shard that it routes to.

use inbox_core::Delivery;

use crate::broker::Fetched;

pub(crate) struct RoutedMessage {
    pub(crate) fetched: Fetched<u64>,
    /// The index of the message's shard. Zero for a message that routes to no shard, because it is dead-lettered in the
    /// first one.
    pub(crate) shard: usize,
    pub(super) delivery: Delivery,
}

impl RoutedMessage {
    pub(crate) const fn position(&self) -> u64 {
        self.fetched.receipt
    }

    /// Returns the deliveries whose records a scan accepts as proof that this message is finished. Besides its own id,
    /// that can be an id derived from its position: the message was dead-lettered under that id if it arrived before
    /// the id source had a fallback.
    pub(super) fn deliveries(&self) -> impl Iterator<Item = Delivery> {
        [self.delivery]
            .into_iter()
            .chain(self.fetched.aliases.position.map(Delivery::new))
    }
}

/// A batch of messages, split by whether they have a record. Both lists keep the log order.
pub(crate) struct RecordLookup {
    pub(crate) recorded: Vec<RoutedMessage>,
    pub(crate) missing: Vec<RoutedMessage>,
}
