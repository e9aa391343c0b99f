//! Finds out whether an operator has reset a consumer, which the server does not record.
//!
//! A reset numbers the deliveries from 1 again. That shows to a client that is running, and to the first that starts
//! afterwards. Later clients take the positions that it has passed for acknowledged ones, but by then the checkpoint is
//! beyond them.

use inbox_core::Result;

use super::api::Api;
use super::durable::Durable;
use crate::deliveries::Deliveries;

/// The floor has passed messages without their acks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reset {
    /// Where the consumer began again, if that is known.
    pub(super) start: Option<u64>,
    /// The floor when this was noticed.
    pub(super) floor: u64,
}

/// One answer of the server.
#[derive(Debug)]
pub(super) struct Look {
    pub(super) durable: Durable,
    /// This client's [`Deliveries::setbacks`] before the request.
    pub(super) setbacks: u64,
    /// The last that this client knows of.
    pub(super) reset: Option<Reset>,
}

/// Returns the last reset. `own` are this client's deliveries after the answer `now`.
pub(super) async fn find(api: Api<'_>, before: Option<&Look>, now: &Durable, own: Deliveries) -> Result<Option<Reset>> {
    match before {
        Some(before) if before.durable.created() == now.created() => Ok(since(before, now, own).or(before.reset)),
        Some(_) => before_deliveries(api, now, None).await,
        None => before_deliveries(api, now, own.very_first).await,
    }
}

/// The numbers also go back if the server loses its last state. Unless the floor has risen, the difference is harmless.
fn since(before: &Look, now: &Durable, own: Deliveries) -> Option<Reset> {
    let has_gone_back = now.deliveries() < before.durable.deliveries() || own.setbacks > before.setbacks;
    let has_passed = has_gone_back && now.floor() > before.durable.floor();
    (has_passed && now.can_be_reset()).then(|| Reset {
        start: (now.deliveries() == 0).then(|| now.floor()),
        floor: now.floor(),
    })
}

/// A consumer was reset if it has passed one of its messages before its first delivery.
async fn before_deliveries(api: Api<'_>, now: &Durable, very_first: Option<u64>) -> Result<Option<Reset>> {
    let start = (now.deliveries() == 0).then(|| now.floor()).or(very_first);
    let (Some(start), Some(configured)) = (start, now.start_before_resets()) else {
        return Ok(None);
    };
    let filter = now.filter();
    for subject in filter.patterns() {
        let first = api.next_position(configured.clone(), subject).await?;
        if first.is_some_and(|first| first < start) {
            return Ok(Some(Reset {
                start: Some(start),
                floor: start,
            }));
        }
    }
    Ok(None)
}
