//! [`Reservation`], which keeps retries out while a handler runs outside a transaction.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::uuid::Uuid;
use inbox_core::{Delivery, Fingerprint, MessageId, Result};

use crate::response::FINGERPRINT_PREFIX;

/// How long a reservation lasts without a renewal, and so how long a crash delays a retry.
pub(crate) const LIFETIME: Duration = Duration::from_secs(60);

/// The stored answer of a request whose handler is running outside a transaction:
/// `running; owner=UUID; until=NANOSECONDS; request=0f3a..`.
///
/// A lease cannot do this job, because requests in a transaction do not check for leases. They do read the answer of
/// every duplicate, so a reservation costs other requests nothing.
pub(crate) struct Reservation {
    /// Identifies the run of the handler.
    pub(crate) owner: Uuid,
    /// The expiry time, in nanoseconds since 1970 by the owner's clock.
    until: u128,
}

impl Reservation {
    pub(crate) fn new(owner: Uuid) -> Self {
        let until = now() + LIFETIME.as_nanos();
        Self { owner, until }
    }

    /// Returns an expired reservation, which lets the next retry run the handler.
    pub(crate) const fn released(owner: Uuid) -> Self {
        Self { owner, until: 0 }
    }

    pub(crate) const fn is_released(&self) -> bool {
        self.until == 0
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.until <= now()
    }

    /// Returns the delivery that a transaction must claim in order to replace this reservation.
    ///
    /// The request's own id already has a record, so it excludes nobody. This id can be claimed only once, which makes
    /// the replacement a compare-and-swap: of the owner and any number of retries, only one commits.
    pub(crate) fn successor(&self) -> Result<Delivery> {
        let id = MessageId::from_parts(["reservation", &self.owner.to_string(), &self.until.to_string()])?;
        Ok(id.into())
    }

    pub(crate) fn encode(&self, content: Fingerprint) -> Vec<u8> {
        let Self { owner, until } = self;
        format!("running; owner={owner}; until={until}{FINGERPRINT_PREFIX}{content}").into_bytes()
    }

    /// Returns `None` if `answer` is not a reservation.
    pub(crate) fn decode(answer: &[u8]) -> Option<Self> {
        let fields = std::str::from_utf8(answer.strip_prefix(b"running; owner=")?).ok()?;
        let (owner, until) = fields.split_once(FINGERPRINT_PREFIX)?.0.split_once("; until=")?;
        Some(Self {
            owner: owner.parse().ok()?,
            until: until.parse().ok()?,
        })
    }
}

fn now() -> u128 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_nanos()
}
