//! Decodes payloads as text, and diagnoses payloads that are not valid UTF-8 or JSON.

use std::borrow::Cow;

use super::encoding::{UTF_8_MARK, is_narrow_text, marked_utf_16, wide_encoding};
use super::invalid_value::InvalidValue;

/// Strips a payload's byte order mark. A UTF-16 payload with a byte order mark is also converted to UTF-8.
pub fn unmarked(payload: &[u8]) -> Cow<'_, [u8]> {
    match marked_utf_16(payload) {
        Some(text) => text.into_bytes().into(),
        None => payload.strip_prefix(UTF_8_MARK).unwrap_or(payload).into(),
    }
}

/// Guesses the format of a payload that is not UTF-8 text, and returns a description with advice. Returns `None` for
/// UTF-8 text.
///
/// This is a heuristic, so use it only to explain a failure. Pass the payload through [`unmarked`] first.
pub fn other_format(payload: &[u8]) -> Option<String> {
    const DECODE: &str = "implement `Payload` to decode it";
    const CONVERT: &str = "let the producer send UTF-8";
    if let Some(encoding) = wide_encoding(payload) {
        return Some(format!("the payload seems to be in {encoding}; {CONVERT}"));
    }
    let is_utf_8 = std::str::from_utf8(payload).is_ok();
    let begins_like_json = matches!(payload.trim_ascii_start(), [b'{' | b'[', ..]);
    let (format, advice) = match payload {
        [0, _, _, _, _, b'{' | b'[', ..] => (
            "JSON behind the five bytes of Confluent's Schema Registry",
            "implement `Payload` to skip them",
        ),
        [0, 0, _, _, _, _, ..] => ("Avro or Protobuf for Confluent's Schema Registry", DECODE),
        [0x1f, 0x8b, ..] => ("compressed with gzip", DECODE),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => ("compressed with Zstandard", DECODE),
        [0xac, 0xed, 0, ..] => ("a serialized Java object", "give the producer a serializer for JSON"),
        _ if is_utf_8 && (begins_like_json || is_narrow_text(payload)) => return None,
        _ if is_narrow_text(payload) => ("in Windows-1252 or a similar encoding", CONVERT),
        _ => ("binary, such as Protobuf or Avro", DECODE),
    };
    Some(format!("the payload seems to be {format}; {advice}"))
}

/// Explains why a payload failed to parse as JSON, and how to fix it.
///
/// `field` is the field at which the parser stopped, if known. Pass the payload through [`unmarked`] first.
pub fn json_problem(payload: &[u8], error: &serde_json::Error, field: Option<&str>) -> String {
    if let Some(problem) = other_format(payload).or_else(|| other_text(payload).map(Into::into)) {
        return problem;
    }
    let cause = without_value(&error.to_string());
    let problem = match field {
        Some(field) => format!("the field `{field}` of its JSON is invalid: {cause}"),
        None => format!("its JSON is invalid: {cause}"),
    };
    match slip(payload, error) {
        Some(slip) => format!("{problem}; {slip}"),
        None => problem,
    }
}

/// Removes the value from serde's "invalid type" and "invalid value" errors, because decode errors are logged.
fn without_value(error: &str) -> String {
    InvalidValue::at_start(error).map_or_else(|| error.into(), |value| value.removed())
}

/// Recognizes text that producers commonly send by mistake instead of JSON, and returns a description with advice.
fn other_text(payload: &[u8]) -> Option<&'static str> {
    Some(match payload.trim_ascii() {
        [] => "the payload is empty; let the producer send JSON, or ignore the payload with `()`",
        [b'<', ..] => "the payload seems to be XML or HTML; let the producer send JSON",
        [b'`', b'`', b'`', ..] => "the payload is inside a code fence of Markdown; let the producer send only the JSON",
        [b'"', b'{' | b'[', ..] => {
            "the payload seems to be JSON inside a JSON string; let the producer encode it only once"
        }
        // The Base64 encodings of `{"`, of `{` followed by a line break, and of `[{`.
        [b'e', b'y', b'J', ..] | [b'e', b'w', b'o' | b'0', ..] | [b'W', b'3', b's', ..] => {
            "the payload seems to be JSON in Base64; let the producer send the JSON itself"
        }
        _ => return None,
    })
}

/// Identifies common mistakes at the position of a JSON syntax error, such as `NaN` or a comment. The parser's own
/// error only says what it expected, not what it found.
fn slip(payload: &[u8], error: &serde_json::Error) -> Option<&'static str> {
    if error.is_eof() {
        return Some("the payload seems to be cut off");
    }
    let line = payload.split(|byte| *byte == b'\n').nth(error.line().checked_sub(1)?);
    let (before, rest) = line
        .filter(|_| error.is_syntax())?
        .split_at_checked(error.column().checked_sub(1)?)?;
    let mut words = before.rsplit(|byte| !byte.is_ascii_alphabetic());
    let end = rest.split(|byte| !byte.is_ascii_alphabetic()).next()?;
    let word = [words.next()?, end].concat().to_ascii_lowercase();
    Some(match (&word[..], rest) {
        (b"nan" | b"inf" | b"infinity", _) => "JSON has no NaN or Infinity, so let the producer send null or a text",
        (b"none" | b"true" | b"false", _) | (_, [b'\'', ..]) => {
            "this looks like a value that Python has printed, so let the producer use a serializer for JSON"
        }
        (_, [b'/' | b'#', ..]) => "JSON has no comments",
        (_, [0xe2, 0x80, 0x9c..=0x9e, ..]) => "JSON needs straight quotes",
        (_, [b'{' | b'[', ..]) if has_several_values(payload) => {
            "the payload has several values, so send a message for each"
        }
        _ => return None,
    })
}

fn has_several_values(payload: &[u8]) -> bool {
    let values = serde_json::Deserializer::from_slice(payload).into_iter::<serde::de::IgnoredAny>();
    values.map_while(Result::ok).nth(1).is_some()
}
