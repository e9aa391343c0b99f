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
    message.origin = format!("{}/{}", info.stream, info.stream_sequence);
    message.published_at = Some(SystemTime::from(info.published));
    let mut fetched = ids.identify(message, receipt);
    fetched.deliveries = u32::try_from(info.delivered).unwrap_or(u32::MAX);
    Some(fetched)
}

fn headers(delivery: &jetstream::Message) -> Headers {
    let headers = delivery.headers.iter().flat_map(|headers| headers.iter());
    let pairs = headers.flat_map(|(name, values)| {
        values
            .iter()
            .map(move |value| (AsRef::<str>::as_ref(name), value.as_str()))
    });
    let mut pairs: Vec<_> = pairs.collect();
    // async-nats preserves the order of one header's values, but not the order of the headers.
    pairs.sort_by_key(|(name, _)| *name);
    Headers::from_iter(pairs)
}
