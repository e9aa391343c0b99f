//! Converts AMQP deliveries to inbox messages.

use std::fmt::Write;
use std::sync::LazyLock;

use inbox_consumer::{Fetched, IdSource};
use inbox_core::reading::outline_of_headers;
use inbox_core::{Error, ErrorKind, Message};
use lapin::types::DeliveryTag;

use super::receipt::Receipt;
use crate::message::properties::{EXCHANGE_HEADER, MESSAGE_ID_HEADER, earlier_deliveries, to_headers};
use crate::settings::queue::Kind;

/// Converts a delivery to a fetched message. If `ids` is `None`, the message id comes from the `message_id` property.
pub(crate) fn convert(receipt: Receipt, subscription: &str, kind: Kind, ids: Option<&IdSource>) -> Fetched<Receipt> {
    static PROPERTY: LazyLock<IdSource> = LazyLock::new(|| IdSource::header(MESSAGE_ID_HEADER));

    let mut message = content(&receipt);
    // A message without an id becomes a dead letter, which still needs an id to be stored under. `identify` derives
    // that id from `origin`, which is unique to this delivery. With a content hash instead, two distinct messages with
    // the same content would count as duplicates.
    message.origin = origin(subscription, receipt.tag());
    let mut fetched = ids.unwrap_or(&PROPERTY).identify(message, receipt);

    if ids.is_none() && fetched.invalid.is_some() && fetched.message.headers.get_bytes(MESSAGE_ID_HEADER).is_none() {
        let text = format!(
            "the message has no property message_id; read the id from a header or from a field of the payload with \
             `RabbitMq::ids`, as \"Producers\" in the guide shows, or let the producer set the property; {}; \
             nothing links this message to a copy, so retry it only if no copy has run or will run",
            outline_of_headers(&fetched.message.headers)
        );
        fetched.invalid = Some(Error::new(ErrorKind::InvalidInput, text));
    }
    let has_id = fetched.invalid.is_none();
    if let Some(unreadable) = &fetched.receipt.unreadable {
        fetched.invalid = Some(match fetched.invalid {
            Some(missing_id) => unreadable.error().with_source(missing_id),
            None => unreadable.error(),
        });
    }
    let delivery = &fetched.receipt.delivery;
    if delivery.redelivered {
        // Trust the count only on a redelivery from a quorum queue. In all other cases RabbitMQ does not set its
        // headers, so any value came from the producer.
        let earlier = earlier_deliveries(&delivery.properties).filter(|_| kind == Kind::Quorum);
        fetched.deliveries = earlier.unwrap_or(1).saturating_add(1);
        fetched.is_suspect = earlier.is_none();
        if let Some(cause) = fetched.invalid.take_if(|_| !has_id) {
            // This message has no id, so each of its deliveries becomes a separate dead letter, and an earlier one may
            // already exist. Retrying both would process the message twice. Flag this dead letter, so that an operator
            // has to check it before a retry.
            let duplicate = Error::new(cause.kind(), "this redelivery may be a copy of another dead letter");
            fetched.invalid = Some(duplicate.with_source(cause).with_possible_effects());
        }
    }
    fetched.deliveries = fetched.deliveries.saturating_add(fetched.receipt.nacks);
    fetched
}

/// Copies the delivery's content into a [`Message`]. The receipt keeps the original, because after a nack we redeliver
/// the message ourselves instead of returning it to RabbitMQ.
fn content(receipt: &Receipt) -> Message {
    let delivery = &receipt.delivery;
    let unreadable = receipt.unreadable.as_deref();
    let [exchange, key] = match unreadable.and_then(|unreadable| unreadable.route.as_ref()) {
        Some(route) => route.each_ref().map(String::as_str),
        None => [delivery.exchange.as_str(), delivery.routing_key.as_str()],
    };
    let mut message = IdSource::unidentified(delivery.data.clone());
    message.subject = key.into();
    message.headers = to_headers(&delivery.properties);
    for (name, value) in unreadable.iter().flat_map(|unreadable| unreadable.headers.iter()) {
        message.headers.append(name, value);
    }
    if !exchange.is_empty() {
        message.headers.append(EXCHANGE_HEADER, exchange.as_bytes());
    }
    message
}

/// Formats `SUBSCRIPTION/TAG` with a single allocation. `format!` would reallocate as the string grows.
fn origin(subscription: &str, tag: DeliveryTag) -> String {
    const MAX_DIGITS: usize = 20;
    let mut origin = String::with_capacity(subscription.len() + 1 + MAX_DIGITS);
    origin.extend([subscription, "/"]);
    let _ = write!(origin, "{tag}");
    origin
}
