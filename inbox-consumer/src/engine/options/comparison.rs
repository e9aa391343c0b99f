//! [`Comparison`]: what happens to a duplicate whose payload is not that of its record.

use inbox_core::{Delivery, Fingerprint, MessageId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// Nobody notices it, and records get no fingerprint.
    Off,
    /// It is skipped like any duplicate, but counted and logged.
    Warn,
    /// It becomes a dead letter with an id of its own.
    DeadLetter,
}

impl Comparison {
    /// Returns what to claim for a message from the broker.
    pub(crate) fn delivery(self, id: MessageId, payload: &[u8]) -> Delivery {
        match self {
            Self::Off => Delivery::new(id),
            Self::Warn => Delivery::new(id).with_unverified_fingerprint(Fingerprint::of(payload)),
            Self::DeadLetter => id.with_payload(payload),
        }
    }
}
