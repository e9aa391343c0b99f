//! Converts a JetStream delivery to an inbox message and its receipt.

use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use async_nats::{Client, jetstream};
use inbox_consumer::{Fetched, IdSource};

use super::receipt::Receipt;
use crate::message::{headers, identify, message_with_origin};

/// Converts a delivery. Returns `None` if the message is not from a stream.
pub(crate) fn convert(
    delivery: &jetstream::Message,
    ids: &IdSource,
    client: &OnceLock<Arc<Client>>,
) -> Option<Fetched<Receipt>> {
    let info = delivery.info().ok()?;
    let receipt = Receipt {
        client: Arc::clone(client.get_or_init(|| Arc::new(delivery.context.client()))),
        reply: delivery.reply.clone()?,
        position: info.stream_sequence,
        delivery: info.consumer_sequence,
    };
    let mut message = message_with_origin(delivery.payload.to_vec(), info.stream, info.stream_sequence);
    message.subject = delivery.subject.as_str().into();
    message.headers = delivery.headers.as_ref().map(headers).unwrap_or_default();
    message.published_at = Some(SystemTime::from(info.published));
    let mut fetched = identify(message, receipt, ids);
    fetched.deliveries = u32::try_from(info.delivered).unwrap_or(u32::MAX);
    Some(fetched)
}
