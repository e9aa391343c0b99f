//! Finds out whether an operator has reset a consumer, which the server does not record.
//!
//! A reset numbers the deliveries from 1 again. That shows to a client that is running, and to the first that starts
//! afterwards. If neither has checkpoints, the only trace is that the gap has more messages than there were deliveries.
//! The consumer counts them before it processes any again.
//!
//! A server that passes messages without delivering them has the same effect. nats-server 2.9.10 does that after a
//! filter has gained a wildcard.

use inbox_core::Result;
use serde_json::{Value, json};

use super::api::Api;
use super::durable::DurableInfo;
use crate::delivery::numbers::DeliveryNumbers;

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
pub(super) struct Observation {
    pub(super) durable: DurableInfo,
    /// This client's [`DeliveryNumbers::regressions`] before the request.
    pub(super) regressions: u64,
    /// The last that this client knows of.
    pub(super) reset: Option<Reset>,
}

/// Returns the last reset. `own` are this client's deliveries after the answer `now`.
pub(super) async fn find(
    api: Api<'_>,
    before: Option<&Observation>,
    now: &DurableInfo,
    own: DeliveryNumbers,
) -> Result<Option<Reset>> {
    match before {
        Some(before) if before.durable.created() == now.created() => {
            Ok(find_since(api, before, now, own).await?.or(before.reset))
        }
        Some(_) => find_before_first_delivery(api, now, None).await,
        None => find_before_first_delivery(api, now, own.first_ever_position).await,
    }
}

async fn find_since(
    api: Api<'_>,
    before: &Observation,
    now: &DurableInfo,
    own: DeliveryNumbers,
) -> Result<Option<Reset>> {
    let earlier = &before.durable;
    let has_gone_back = now.deliveries() < earlier.deliveries() || own.regressions > before.regressions;
    let has_skipped = if has_gone_back {
        // The numbers also go back if the server loses its last state. Unless the floor has risen, that is harmless.
        now.can_be_reset() && now.floor() > earlier.floor()
    } else {
        let from = earlier.delivered_until();
        let end = now.delivered_until();
        let has_jumped = now.deliveries() == earlier.deliveries() && from < end && now.filter() == earlier.filter();
        has_jumped && selects_any(api, now, json!({"seq": from}), end).await?
    };
    Ok(has_skipped.then(|| Reset {
        start: (now.deliveries() == 0).then(|| now.floor()),
        floor: now.floor(),
    }))
}

/// A consumer was reset if it has passed one of its messages before its first delivery.
async fn find_before_first_delivery(
    api: Api<'_>,
    now: &DurableInfo,
    first_ever_position: Option<u64>,
) -> Result<Option<Reset>> {
    let start = (now.deliveries() == 0).then(|| now.floor()).or(first_ever_position);
    let (Some(start), Some(configured)) = (start, now.configured_start_query()) else {
        return Ok(None);
    };
    Ok(selects_any(api, now, configured, start).await?.then_some(Reset {
        start: Some(start),
        floor: start,
    }))
}

/// Returns whether the stream has a message for the consumer, from a position or time to below `end`.
async fn selects_any(api: Api<'_>, durable: &DurableInfo, from: Value, end: u64) -> Result<bool> {
    let filter = durable.filter();
    for subject in filter.patterns() {
        let first = api.next_position(from.clone(), subject).await?;
        if first.is_some_and(|first| first < end) {
            return Ok(true);
        }
    }
    Ok(false)
}
