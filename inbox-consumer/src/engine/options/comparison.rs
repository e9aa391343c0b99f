//! [`Comparison`]: whether to compare a duplicate's payload with that of the recorded message.

use inbox_core::{Delivery, Fingerprint, Message, MessageId};

use crate::broker::follow_up_mark;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// Payloads are not compared, and no payload hash is recorded.
    Off,
    /// A differing duplicate becomes a dead letter under a new id, unless it is a [follow-up](follow_up_mark).
    On,
}

impl Comparison {
    /// Builds the [`Delivery`] under which a broker message is recorded as processed. `id` is one of the message's ids.
    /// Unless comparison is off, the delivery includes a hash of the payload to compare duplicates with.
    pub(crate) fn delivery(self, id: MessageId, message: &Message) -> Delivery {
        if self == Self::Off {
            return Delivery::new(id);
        }
        let fingerprint = Fingerprint::of(&message.payload);
        if follow_up_mark::is_marked(message, fingerprint) {
            Delivery::new(id).with_unverified_fingerprint(fingerprint)
        } else {
            Delivery::new(id).with_fingerprint(fingerprint)
        }
    }
}
