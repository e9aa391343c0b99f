//! Detects that an operator has reset a consumer to another position, which the server does not record.
//!
//! After a reset from sequence 100 to 500, the 400 skipped messages count as acked but have no inbox record. We could
//! wrongly conclude that the database has lost their commits, and process them.
//!
//! A reset also restarts the server's delivery counter (the consumer sequence) at 1. A running client sees that, and so
//! does the first client to start afterward. This module covers both cases.
//!
//! If both of those clients run without checkpoints, the reset goes unrecorded. As a fallback, the `inbox-consumer`
//! crate counts the messages without a record before it processes any. If it finds 400 but the server has made only 30
//! deliveries, the messages must have been skipped.
//!
//! A server that skips messages without delivering them has the same effect as a reset. nats-server 2.9.10 does so
//! after a wildcard is added to a consumer's filter.

use inbox_core::Result;
use serde_json::{Value, json};

use super::api::Api;
use super::durable::DurableInfo;
use crate::delivery::numbers::DeliveryNumbers;

/// A detected reset: the consumer's ack floor jumped past messages that were never acked.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reset {
    /// The stream sequence at which the consumer restarted, if known.
    pub(super) start: Option<u64>,
    /// The ack floor when we detected the reset.
    pub(super) floor: u64,
}

/// The consumer's state at one point in time. We compare consecutive observations to detect a [`Reset`].
#[derive(Debug)]
pub(super) struct Observation {
    pub(super) durable: DurableInfo,
    /// The value of [`DeliveryNumbers::regressions`] just before the request was sent.
    pub(super) regressions: u64,
    /// The most recent reset that this client has detected.
    pub(super) reset: Option<Reset>,
}

/// Returns the most recent [`Reset`], if we know of one.
///
/// - `before` is the consumer's state at the previous check, if any.
/// - `now` is the consumer info that we have just received.
/// - `own` tracks the consumer sequences of this client's deliveries. It must be read after `now` was received.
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

/// Detects a reset between two observations of the same consumer.
async fn find_since(
    api: Api<'_>,
    before: &Observation,
    now: &DurableInfo,
    own: DeliveryNumbers,
) -> Result<Option<Reset>> {
    let earlier = &before.durable;
    let has_gone_back = now.deliveries() < earlier.deliveries() || own.regressions > before.regressions;
    let has_skipped = if has_gone_back {
        // The server's delivery counter went back. Either someone reset the consumer, or the server lost its latest
        // state. We only care if messages may have been skipped, which requires the ack floor to have moved forward.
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

/// Detects a reset without an earlier state to compare with, because we just started or the consumer was recreated.
///
/// Suppose the consumer is configured to start at sequence 1, but its first delivery is 500. If a message below 500
/// matches its filter, the consumer has skipped that message, so it must have been reset.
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

/// Returns whether the stream has a message that matches the consumer's filter, starting at `from` (a sequence or a
/// time) and below the sequence `end`.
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
