//! [`Aliases`]: additional ids that are claimed together with a message's primary id.

use inbox_core::{Claim, Delivery, MessageId, Result};

/// The ids that a process with a different [id source](crate::IdSource) would derive for a message. We claim them
/// together with the primary id, so that both configurations recognize the message as a duplicate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Aliases {
    /// Set if the primary id came from a [fallback](crate::IdSource::or). A process without that fallback dead-letters
    /// the message under this id, which is derived from its broker position.
    pub(crate) position: Option<MessageId>,
    /// During the group's [switch](crate::OrderedIds::switching_at) to ordered ids: the unordered id if the primary id
    /// is ordered, and vice versa.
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

    /// Returns one [`Delivery`] to claim for each alias. `delivery` builds the entry for the alternate id. The position
    /// id is claimed without a payload fingerprint.
    pub(crate) fn deliveries(self, delivery: impl FnOnce(MessageId) -> Delivery) -> impl Iterator<Item = Delivery> {
        let alternate_id = self.alternate_id.map(delivery);
        self.position.map(Delivery::new).into_iter().chain(alternate_id)
    }
}

/// Combines the claim results for a message's primary id and an alias. The message is new only if both claims are new.
pub(crate) fn combine(primary: Result<Claim>, alias: Result<Claim>) -> Result<Claim> {
    match primary {
        Ok(Claim::New) => alias,
        primary => primary,
    }
}
