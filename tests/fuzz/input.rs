//! How the targets read their input. Its parts are separated by `|`, so that seeds and findings are readable.

use inbox_core::uuid::Uuid;
use inbox_core::{Message, MessageId};
use serde_json::Value;

/// Splits the input. The last part has all the rest, and missing ones are empty.
pub fn parts<const N: usize>(input: &[u8]) -> [&[u8]; N] {
    let mut parts = input.splitn(N, |byte| *byte == b'|');
    std::array::from_fn(|_| parts.next().unwrap_or_default())
}

/// Reads `payload|name|value|name|value`, with any number of headers.
pub fn message(input: &[u8]) -> Message {
    let mut parts = input.split(|byte| *byte == b'|');
    let mut message = with_payload(parts.next().unwrap_or_default());
    while let (Some(name), Some(value)) = (parts.next(), parts.next()) {
        message.headers.append(&String::from_utf8_lossy(name), value);
    }
    message
}

/// Returns a message without headers.
pub fn with_payload(payload: impl Into<Vec<u8>>) -> Message {
    Message::new(MessageId::from_uuid(Uuid::max()).unwrap(), payload)
}

/// What [`reference_json`] has in place of half an emoji.
pub const CUT: char = '\u{fffd}';

/// Reads JSON with `serde_json`. It also accepts `\ud83d` at the end of a text, which JavaScript writes if it cuts an emoji.
pub fn reference_json(json: &[u8]) -> Option<Value> {
    let json = str::from_utf8(json).ok()?;
    // The first is a name with a meaning for `Value`, and the second only looks like an escape.
    if json.contains("$serde_json") || json.contains(r"\\ud83d") {
        return None;
    }
    serde_json::from_str(&json.replace(r#"\ud83d""#, r#"\ufffd""#)).ok()
}
