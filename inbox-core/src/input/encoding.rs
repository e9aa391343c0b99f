//! Decodes text files in the encodings that editors and shells commonly write.

use super::text::invalid;
use crate::error::Result;
use crate::reading::encoding::{UTF_8_MARK, is_narrow_text, marked_utf_16, wide_encoding};

/// Decodes a text file and strips its byte order mark (BOM). Accepts UTF-8, and UTF-16 with a BOM, which Windows tools
/// write.
///
/// `what` names the file in error messages, for example `the payload`.
///
/// # Errors
///
/// Fails if the bytes are in any other encoding. The error names the likely encoding.
pub fn decode(what: &str, bytes: &[u8]) -> Result<String> {
    if let Some(text) = marked_utf_16(bytes) {
        return Ok(text);
    }
    let bytes = bytes.strip_prefix(UTF_8_MARK).unwrap_or(bytes);
    require_utf_8(what, bytes).map(Into::into)
}

pub(super) fn require_utf_8<'b>(what: &str, bytes: &'b [u8]) -> Result<&'b str> {
    let problem = match (wide_encoding(bytes), std::str::from_utf8(bytes)) {
        (Some(encoding), _) => format!("{what} seems to be in {encoding}"),
        (None, Ok(text)) => return Ok(text),
        (None, Err(error)) if is_narrow_text(bytes) => {
            let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            format!("line {line} of {what} seems to be in Windows-1252 or a similar encoding")
        }
        (None, Err(_)) => format!("{what} is not text"),
    };
    Err(invalid(format!("{problem}; save it as UTF-8")))
}
