//! [`Aliases`]: the other ids of a message.

use inbox_core::{Claim, Delivery, MessageId, Result};

/// The ids that a process with another [source](crate::IdSource) gives to a message. They are claimed together with its own.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Aliases {
    /// Without the [fallback](crate::IdSource::or), it becomes a dead letter with this id.
    pub(crate) position: Option<MessageId>,
    /// If the message is part of the group's [switch](crate::OrderedIds::switching_at) to ordered ids, its id of the other kind.
    pub(crate) alternate_id: Option<MessageId>,
}

impl Aliases {
    pub(crate) const NONE: Self = Self {
        position: None,
        alternate_id: None,
    };

    pub(crate) fn count(self) -> usize {
        self.deliveries(Delivery::new).count()
    }

    /// Returns what the other process claims, if it makes the same `delivery` of a valid id.
    pub(crate) fn deliveries(self, delivery: impl FnOnce(MessageId) -> Delivery) -> impl Iterator<Item = Delivery> {
        let alternate_id = self.alternate_id.map(delivery);
        self.position.map(Delivery::new).into_iter().chain(alternate_id)
    }
}

/// Combines the claims of two ids of one message. It is new only if both are.
pub(crate) fn combine(primary: Result<Claim>, alias: Result<Claim>) -> Result<Claim> {
    match primary {
        Ok(Claim::New) => alias,
        primary => primary,
    }
}
