//! The encodings in which editors and shells save text.

use super::text::invalid;
use crate::error::Result;
use crate::reading::encoding::{UTF_8_MARK, is_narrow_text, marked_utf_16, wide_encoding};

/// Reads a text file, without its byte order mark. Converts UTF-16 that has this mark, as Windows writes it. `what`
/// names the file in errors, such as `the payload`.
///
/// # Errors
///
/// Fails if the bytes are in another encoding than these and UTF-8. The error names the likely one.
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
