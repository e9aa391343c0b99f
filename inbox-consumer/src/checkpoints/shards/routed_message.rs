//! [`RoutedMessage`]: a message read from the broker's log, with the index of the shard (database) that it routes to.

use inbox_core::Delivery;

use crate::broker::Fetched;

pub(crate) struct RoutedMessage {
    pub(crate) fetched: Fetched<u64>,
    /// The index of the shard that the message routes to. If routing fails, this is zero, because the message is then
    /// dead-lettered in the first shard.
    pub(crate) shard: usize,
    pub(super) delivery: Delivery,
}

impl RoutedMessage {
    pub(crate) const fn position(&self) -> u64 {
        self.fetched.receipt
    }

    /// Returns the keys under which this message may have a record: its id, possibly an id derived from its
    /// position, and any former ids.
    ///
    /// The second key is for a message that carries no usable id, and now gets one from a configured fallback. If the
    /// message first arrived before that fallback was configured, it was dead-lettered and recorded under the
    /// position-based id.
    pub(super) fn deliveries(&self) -> impl Iterator<Item = Delivery> {
        let Fetched { aliases, message, .. } = &self.fetched;
        let is_compared = self.delivery.fingerprint().is_some();
        let former = aliases.former_ids().filter(move |_| is_compared);
        [self.delivery]
            .into_iter()
            .chain(aliases.position.map(Delivery::new))
            .chain(former.map(|id| id.with_payload(&message.payload)))
    }
}

/// A batch of messages, split by whether they have a record. Both lists keep the log order.
pub(crate) struct RecordLookup {
    pub(crate) recorded: Vec<RoutedMessage>,
    pub(crate) missing: Vec<RoutedMessage>,
}
