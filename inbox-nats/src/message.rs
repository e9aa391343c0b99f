//! Converts JetStream messages.

use std::time::SystemTime;

use async_nats::jetstream;
use inbox_consumer::{Fetched, IdSource};
use inbox_core::Headers;

use crate::receipt::Receipt;

/// Converts a delivery. Returns `None` if the message is not from a stream.
pub(crate) fn convert(delivery: &jetstream::Message, ids: &IdSource) -> Option<Fetched<Receipt>> {
    let info = delivery.info().ok()?;
    let receipt = Receipt {
        client: delivery.context.client(),
        reply: delivery.reply.clone()?,
        position: info.stream_sequence,
        delivery: info.consumer_sequence,
    };
    let mut message = IdSource::unidentified(delivery.payload.to_vec());
    message.subject = delivery.subject.to_string();
    message.headers = headers(delivery);
    message.origin = format!("{}/{}", info.stream, info.stream_sequence);
    message.published_at = Some(SystemTime::from(info.published));
    let mut fetched = ids.identify(message, receipt);
    fetched.deliveries = u32::try_from(info.delivered).unwrap_or(u32::MAX);
    Some(fetched)
}

fn headers(delivery: &jetstream::Message) -> Headers {
    let headers = delivery.headers.iter().flat_map(|headers| headers.iter());
    let pairs = headers.flat_map(|(name, values)| values.iter().map(move |value| (name.to_string(), value.as_str())));
    let mut pairs: Vec<_> = pairs.collect();
    // async-nats preserves the order of one header's values, but not the order of the headers.
    pairs.sort_by(|a, b| a.0.cmp(&b.0));
    Headers::from_iter(pairs)
}
