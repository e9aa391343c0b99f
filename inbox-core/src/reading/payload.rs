//! Decodes payloads as text, and diagnoses payloads that are not valid UTF-8 or JSON.

use std::borrow::Cow;

use super::encoding::{UTF_8_MARK, marked_utf_16};
use super::invalid_value::InvalidValue;

/// Strips a payload's byte order mark. A UTF-16 payload with a byte order mark is also converted to UTF-8.
pub fn unmarked(payload: &[u8]) -> Cow<'_, [u8]> {
    match marked_utf_16(payload) {
        Some(text) => text.into_bytes().into(),
        None => payload.strip_prefix(UTF_8_MARK).unwrap_or(payload).into(),
    }
}

/// Returns an explanation with advice if a payload is not UTF-8 text. A NUL byte counts as such, because UTF-16 and
/// binary formats can be valid UTF-8.
///
/// Use this only to explain a failure. Pass the payload through [`unmarked`] first.
pub fn other_format(payload: &[u8]) -> Option<String> {
    let is_text = std::str::from_utf8(payload).is_ok_and(|text| !text.contains('\0'));
    let problem = "the payload is not UTF-8 text; let the producer send UTF-8, or implement `Payload` to decode it";
    (!is_text).then(|| problem.into())
}

/// Explains why a payload failed to parse as JSON.
///
/// `field` is the field at which the parser stopped, if known. Pass the payload through [`unmarked`] first.
pub fn json_problem(payload: &[u8], error: &serde_json::Error, field: Option<&str>) -> String {
    if let Some(problem) = other_format(payload) {
        return problem;
    }
    // For an enum, serde would quote the whole string as an unknown variant, and decode errors are logged.
    if matches!(payload.trim_ascii_start(), [b'"', b'{' | b'[', ..]) {
        return "the payload is JSON inside a JSON string; let the producer encode it only once".into();
    }
    let cause = without_value(&error.to_string());
    match field {
        Some(field) => format!("the field `{field}` of its JSON is invalid: {cause}"),
        None => format!("its JSON is invalid: {cause}"),
    }
}

/// Removes the value from serde's "invalid type" and "invalid value" errors, because decode errors are logged.
fn without_value(error: &str) -> String {
    InvalidValue::at_start(error).map_or_else(|| error.into(), |value| value.removed())
}
