//! Converts deliveries.

use std::fmt::Write;
use std::sync::LazyLock;

use inbox_consumer::{Fetched, IdSource};
use inbox_core::{Error, ErrorKind, PendingMessage};
use lapin::types::DeliveryTag;

use crate::deliveries::Receipt;
use crate::properties::{MESSAGE_ID_HEADER, delivery_count, to_headers};
use crate::queue::Kind;

/// Converts a delivery. Without `ids`, its id is the property `message_id`.
pub(crate) fn convert(receipt: Receipt, subscription: &str, kind: Kind, ids: Option<&IdSource>) -> Fetched<Receipt> {
    static PROPERTY: LazyLock<IdSource> = LazyLock::new(|| IdSource::header(MESSAGE_ID_HEADER));

    // The receipt keeps the original, because a nack repeats it from memory.
    let mut message = IdSource::unidentified(receipt.delivery.data.clone());
    message.subject = receipt.delivery.routing_key.as_str().into();
    message.headers = to_headers(&receipt.delivery.properties);
    // A message without an id gets one from its origin. A hash of the content would drop the second of two equal ones.
    message.origin = origin(subscription, receipt.tag());
    let mut fetched = ids.unwrap_or(&PROPERTY).identify(message, receipt);

    let delivery = &fetched.receipt.delivery;
    if ids.is_none() && delivery.properties.message_id().is_none() {
        let text = "the message has no property message_id; configure the producer to set it to a unique id";
        fetched.invalid = Some(Error::new(ErrorKind::InvalidInput, text));
    }
    if delivery.redelivered {
        // In a first delivery and in other queues, the count is whatever the producer wrote.
        let earlier = delivery_count(&delivery.properties).filter(|_| kind == Kind::Quorum);
        fetched.deliveries = earlier.unwrap_or(1).saturating_add(1);
        fetched.is_suspect = earlier.is_none();
        fetched.invalid = fetched.invalid.map(|cause| {
            // With this advice, the command and the page hold it back. Retrying both would repeat the effect.
            let text = format!(
                "this redelivery may be a copy of another dead letter; {}",
                PendingMessage::CHECK_EFFECTS
            );
            Error::new(cause.kind(), text).with_source(cause)
        });
    }
    fetched.deliveries = fetched.deliveries.saturating_add(fetched.receipt.nacks);
    fetched
}

/// Allocates once, whereas `format!` would grow the text.
fn origin(subscription: &str, tag: DeliveryTag) -> String {
    const MAX_DIGITS: usize = 20;
    let mut origin = String::with_capacity(subscription.len() + 1 + MAX_DIGITS);
    origin.extend([subscription, "/"]);
    let _ = write!(origin, "{tag}");
    origin
}
