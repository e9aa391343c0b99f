//! Validates the corrected payload that an operator supplies to repair a message.

use serde::de::IgnoredAny;

use super::encoding::{decode, require_utf_8};
use super::text::{check_size, invalid};
use crate::error::Result;
use crate::reading::encoding::{UTF_8_MARK, has_byte_order_mark, is_narrow_text, is_wide_text};

/// The maximum size of a corrected payload, in bytes.
pub const MAX_PAYLOAD: usize = 4 * 1024 * 1024;

/// The maximum nesting depth of arrays and objects in a corrected JSON payload.
pub const MAX_DEPTH: usize = 100;

const NAME: &str = "the payload";

/// Turns the contents of a file into a corrected payload, and [validates](check_payload) it.
///
/// If the file has a byte order mark but the `previous` payload was text without one, the file is [converted](decode)
/// to plain UTF-8.
///
/// # Errors
///
/// Returns the errors of [`decode`] and [`check_payload`].
pub fn payload(mut file: Vec<u8>, previous: &[u8]) -> Result<Vec<u8>> {
    check_size(NAME, file.len(), MAX_PAYLOAD)?;
    if has_byte_order_mark(&file) && is_narrow_text(previous) && !has_byte_order_mark(previous) {
        file = decode(NAME, &file)?.into();
    }
    check_payload(&file, previous)?;
    Ok(file)
}

/// Checks a corrected payload for common editing mistakes.
///
/// If the `previous` payload was a JSON object or array, the new payload must be valid JSON. If the previous payload
/// was UTF-8 text, the new payload must not be text in another encoding.
///
/// # Errors
///
/// Fails if the payload is empty, too long, too deeply nested, in another encoding, or no longer JSON.
pub fn check_payload(new: &[u8], previous: &[u8]) -> Result<()> {
    check_size(NAME, new.len(), MAX_PAYLOAD)?;
    if new.is_empty() {
        return Err(invalid("the payload is empty; give the whole corrected payload"));
    }
    // If the original payload starts with a UTF-8 byte order mark, the consumer can handle such marks, so the corrected
    // payload may have one too. Strip the mark from both payloads before checking them.
    let (new, previous) = match previous.strip_prefix(UTF_8_MARK) {
        Some(previous) => (new.strip_prefix(UTF_8_MARK).unwrap_or(new), previous),
        None => (new, previous),
    };
    // `check_json` checks only the JSON syntax, and accepts invalid UTF-8 inside strings. `require_utf_8` below checks
    // the encoding.
    let check_json = |bytes| serde_json::from_slice::<IgnoredAny>(bytes).map(drop);
    let was_json = matches!(previous.trim_ascii_start(), [b'{' | b'[', ..]) && check_json(previous).is_ok();
    let was_utf_8 = is_narrow_text(previous) && std::str::from_utf8(previous).is_ok();
    if was_utf_8 && (was_json || is_narrow_text(new) || is_wide_text(new)) {
        require_utf_8(NAME, new)?;
    }
    if !was_json {
        return Ok(());
    }
    if is_too_deep(new) {
        return Err(invalid(format!(
            "the payload is nested too deeply; the limit is {MAX_DEPTH} levels"
        )));
    }
    check_json(new).map_err(|error| invalid(format!("the payload was JSON, but the corrected one is not: {error}")))
}

fn is_too_deep(json: &[u8]) -> bool {
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => _ = bytes.next(),
            _ if in_string => {}
            b'{' | b'[' if depth == MAX_DEPTH => return true,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    false
}
