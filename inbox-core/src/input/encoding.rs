//! Decodes text files in the encodings that editors and shells commonly write.

use super::text::invalid;
use crate::error::Result;
use crate::reading::encoding::{UTF_8_MARK, is_wide_text, marked_utf_16};

/// Decodes a text file and strips its byte order mark (BOM). Accepts UTF-8, and UTF-16 with a BOM, which Windows tools
/// write.
///
/// `what` names the file in error messages, for example `the payload`.
///
/// # Errors
///
/// Fails if the bytes are in any other encoding.
pub fn decode(what: &str, bytes: &[u8]) -> Result<String> {
    if let Some(text) = marked_utf_16(bytes) {
        return Ok(text);
    }
    let bytes = bytes.strip_prefix(UTF_8_MARK).unwrap_or(bytes);
    require_utf_8(what, bytes).map(Into::into)
}

pub(super) fn require_utf_8<'b>(what: &str, bytes: &'b [u8]) -> Result<&'b str> {
    let problem = match std::str::from_utf8(bytes) {
        Ok(text) if !is_wide_text(bytes) => return Ok(text),
        Ok(_) => "it contains NUL bytes".into(),
        Err(error) => error.to_string(),
    };
    Err(invalid(format!(
        "{what} is not UTF-8 text: {problem}; save it as UTF-8"
    )))
}
