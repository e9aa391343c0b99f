//! How a message of the inbox looks in JetStream.

use std::time::SystemTime;

use async_nats::jetstream::stream::RawMessage;
use async_nats::{HeaderMap, HeaderName};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use inbox_consumer::{Fetched, IdSource};
use inbox_core::{Headers, Message};

/// Converts a message that was read from a stream, to the same as its delivery. Returns `None` if it cannot be
/// delivered, because async-nats refuses its headers.
pub(crate) fn convert_stored(stored: &RawMessage, stream: &str, ids: &IdSource) -> Option<Fetched<u64>> {
    let mut message = message_with_origin(STANDARD.decode(&stored.payload).ok()?, stream, stored.sequence);
    message.subject.clone_from(&stored.subject);
    if let Some(encoded) = &stored.headers {
        message.headers = headers(&parse_headers(&STANDARD.decode(encoded).ok()?)?);
    }
    message.published_at = Some(SystemTime::from(stored.time));
    Some(ids.identify(message, stored.sequence))
}

/// Creates a message without an id, whose origin is this position of a stream.
pub(crate) fn message_with_origin(payload: Vec<u8>, stream: &str, position: u64) -> Message {
    let mut message = IdSource::unidentified(payload);
    message.origin = [stream, "/", itoa::Buffer::new().format(position)].concat();
    message
}

/// Reads headers as async-nats does for a delivery. For a stored message, it would keep only the last value of each.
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
    // async-nats preserves the order of one header's values, but not the order of the headers.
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
