//! [`Aliases`]: extra ids under which we record a message, in addition to its primary id.

use inbox_core::{Claim, Delivery, MessageId, Result};

/// The other ids that a message has in processes with a different [id source](crate::IdSource), such as the previous
/// deployment.
///
/// We record the message under these ids as well as its primary id. Whichever process receives a redelivery then finds
/// a record and skips the duplicate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Aliases {
    /// An id derived from the message's position at the broker. Set only if the primary id came from a [fallback
    /// source](crate::IdSource::or). A process without that fallback finds no id in the message, and stores it as a
    /// dead letter under this id.
    pub(crate) position: Option<MessageId>,
    /// Set while the group [switches](crate::OrderedIds::switching_at) to ordered (sortable) ids. A message then has
    /// both an ordered and an unordered id. One is its primary id, and this is the other.
    pub(crate) alternate_id: Option<MessageId>,
    /// The unordered and the ordered id that version 0.1 derived from a structured CloudEvent's stale headers.
    ///
    /// Other events can have the same headers. We therefore never record these ids, and a record under one of them
    /// counts only if it has this message's fingerprint.
    pub(crate) former: [Option<MessageId>; 2],
}

impl Aliases {
    pub(crate) const NONE: Self = Self {
        position: None,
        alternate_id: None,
        former: [None; 2],
    };

    pub(crate) fn former_ids(self) -> impl Iterator<Item = MessageId> {
        self.former.into_iter().flatten()
    }

    pub(crate) fn count(self) -> usize {
        self.deliveries(Delivery::new).count()
    }

    /// Returns one [`Delivery`] per alias, from which the store writes that alias's deduplication record.
    ///
    /// The `delivery` closure builds the entry for `alternate_id`, so the caller can add a payload hash. The entry for
    /// `position` never has a payload hash.
    pub(crate) fn deliveries(self, delivery: impl FnOnce(MessageId) -> Delivery) -> impl Iterator<Item = Delivery> {
        let alternate_id = self.alternate_id.map(delivery);
        self.position.map(Delivery::new).into_iter().chain(alternate_id)
    }
}

/// Combines the results of recording a message under its primary id and under an alias (a second id for the same
/// message). The message is new only if neither id had a record.
pub(crate) fn combine(primary: Result<Claim>, alias: Result<Claim>) -> Result<Claim> {
    match primary {
        Ok(Claim::New) => alias,
        primary => primary,
    }
}
