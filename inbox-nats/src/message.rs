//! Converts JetStream messages.

use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use async_nats::{Client, jetstream};
use inbox_consumer::{Fetched, IdSource};
use inbox_core::Headers;

use crate::receipt::Receipt;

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
    let mut message = IdSource::unidentified(delivery.payload.to_vec());
    message.subject = delivery.subject.as_str().into();
    message.headers = headers(delivery);
    message.origin = [info.stream, "/", itoa::Buffer::new().format(info.stream_sequence)].concat();
    message.published_at = Some(SystemTime::from(info.published));
    let mut fetched = ids.identify(message, receipt);
    fetched.deliveries = u32::try_from(info.delivered).unwrap_or(u32::MAX);
    Some(fetched)
}

fn headers(delivery: &jetstream::Message) -> Headers {
    let Some(original) = &delivery.headers else {
        return Headers::new();
    };
    // async-nats preserves the order of one header's values, but not the order of the headers.
    let mut sorted: Vec<_> = original.iter().collect();
    sorted.sort_unstable_by_key(|(name, _)| AsRef::<str>::as_ref(*name));
    let mut headers = Headers::new();
    for (name, values) in sorted {
        for value in values {
            headers.push(AsRef::<str>::as_ref(name), value.as_str());
        }
    }
    headers
}
