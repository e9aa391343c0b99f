//! Conversion from JetStream messages to inbox messages.

use std::time::SystemTime;

use async_nats::jetstream::stream::RawMessage;
use async_nats::{HeaderMap, HeaderName};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use inbox_consumer::{Fetched, IdSource};
use inbox_core::{Headers, Message};

/// Converts a stored message to exactly the message that a delivery would produce. Returns `None` if async-nats would
/// reject its headers, because such a message can never be delivered.
pub(crate) fn convert_stored(stored: &RawMessage, stream: &str, ids: &IdSource) -> Option<Fetched<u64>> {
    let mut message = message_with_origin(STANDARD.decode(&stored.payload).ok()?, stream, stored.sequence);
    message.subject.clone_from(&stored.subject);
    if let Some(encoded) = &stored.headers {
        message.headers = headers(&parse_headers(&STANDARD.decode(encoded).ok()?)?);
    }
    message.published_at = Some(SystemTime::from(stored.time));
    Some(identify(message, stored.sequence, ids))
}

/// Sets the message's id, and flags a delete marker as a [control message](Fetched::is_control).
pub(crate) fn identify<R>(message: Message, receipt: R, ids: &IdSource) -> Fetched<R> {
    let mut fetched = ids.identify(message, receipt);
    fetched.is_control = is_delete_marker(&fetched.message);
    fetched
}

/// Returns whether the server wrote this message to say that a subject's last message has expired.
///
/// A marker has no payload, no id and only the server's own headers. Any other message with its header comes from a
/// producer that copied the header.
fn is_delete_marker(Message { payload, headers, .. }: &Message) -> bool {
    let is_from_server = |name: &str| name.starts_with("Nats-") && !name.eq_ignore_ascii_case("Nats-Msg-Id");
    payload.is_empty()
        && headers.get_bytes("Nats-Marker-Reason").is_some()
        && headers.iter().all(|(name, _)| is_from_server(name))
}

/// Creates a message that has no id yet, with the origin `stream/position`.
pub(crate) fn message_with_origin(payload: Vec<u8>, stream: &str, position: u64) -> Message {
    let mut message = IdSource::unidentified(payload);
    message.origin = [stream, "/", itoa::Buffer::new().format(position)].concat();
    message
}

/// Parses a header block the way async-nats does for deliveries. Its parser for stored messages keeps only the last
/// value of a repeated header, so we cannot use that.
fn parse_headers(block: &[u8]) -> Option<HeaderMap> {
    let mut parsed = HeaderMap::new();
    let mut lines = std::str::from_utf8(block).ok()?.lines().skip(1).peekable();
    while let Some(line) = lines.find(|line| !line.is_empty()) {
        let (name, start) = line.split_once(':')?;
        let continued = std::iter::from_fn(|| lines.next_if(|line| line.starts_with(char::is_whitespace)));
        let value: String = [start.trim_start()].into_iter().chain(continued).collect();
        parsed.append(name.parse::<HeaderName>().ok()?, value.trim_end());
    }
    Some(parsed)
}

pub(crate) fn headers(original: &HeaderMap) -> Headers {
    // Sort by name for a deterministic result. async-nats preserves the order of one header's values, but not the order
    // of different headers.
    let mut sorted: Vec<_> = original.iter().collect();
    sorted.sort_unstable_by_key(|(name, _)| AsRef::<str>::as_ref(*name));
    let mut headers = Headers::new();
    for (name, values) in sorted {
        for value in values {
            headers.append(name.as_ref(), value.as_str().as_bytes());
        }
    }
    headers
}
