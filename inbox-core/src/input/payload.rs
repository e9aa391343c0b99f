//! Corrected payloads.

use serde::de::IgnoredAny;

use super::text::{check_size, invalid};
use crate::Result;

/// The most bytes in a corrected payload.
pub const MAX_PAYLOAD: usize = 4 * 1024 * 1024;

/// The most levels of arrays and objects in a corrected JSON payload.
pub const MAX_DEPTH: usize = 100;

/// Checks a corrected payload for slips. If the `previous` one was a JSON object or array, the new one must be JSON, too.
///
/// # Errors
///
/// Fails if the payload is empty, too long, too deeply nested, or no longer JSON.
pub fn check_payload(new: &[u8], previous: &[u8]) -> Result<()> {
    check_size("the payload", new.len(), MAX_PAYLOAD)?;
    if new.is_empty() {
        return Err(invalid("the payload is empty; give the whole corrected payload"));
    }
    let check_json = |bytes| serde_json::from_slice::<IgnoredAny>(bytes).map(drop);
    if !matches!(previous.trim_ascii_start(), [b'{' | b'[', ..]) || check_json(previous).is_err() {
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
    let (mut depth, mut in_string, mut bytes) = (0_usize, false, json.iter());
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
