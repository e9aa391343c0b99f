//! [`Comparison`]: how to handle a duplicate whose payload differs from that of the recorded message.

use inbox_core::{Delivery, Fingerprint, MessageId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// Payloads are not compared, and no payload hash is recorded.
    Off,
    /// A differing duplicate is skipped like any other, but counted and logged.
    Warn,
    /// A differing duplicate becomes a dead letter under a new id.
    DeadLetter,
}

impl Comparison {
    /// Builds the [`Delivery`] under which a broker message is recorded as processed. Unless comparison is off, it
    /// includes a hash of the payload to compare duplicates with.
    pub(crate) fn delivery(self, id: MessageId, payload: &[u8]) -> Delivery {
        match self {
            Self::Off => Delivery::new(id),
            Self::Warn => Delivery::new(id).with_unverified_fingerprint(Fingerprint::of(payload)),
            Self::DeadLetter => id.with_payload(payload),
        }
    }
}
