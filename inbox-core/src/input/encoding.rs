//! The encodings in which editors and shells save text.

use super::text::invalid;
use crate::Result;

/// Reads a text file, without its byte order mark. Converts UTF-16 that has this mark, as Windows writes it. `what` names
/// the file in errors, such as `the payload`.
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

/// The byte order mark of UTF-8.
pub const UTF_8_MARK: &[u8] = b"\xef\xbb\xbf";

/// Converts valid UTF-16 that begins with a byte order mark.
pub(crate) fn marked_utf_16(bytes: &[u8]) -> Option<String> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] => None,
        [0xff, 0xfe, rest @ ..] => utf_16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf_16(rest, u16::from_be_bytes),
        _ => None,
    }
}

fn utf_16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let pairs = bytes.chunks(2).map(|pair| pair.try_into().ok().map(unit));
    String::from_utf16(&pairs.collect::<Option<Vec<u16>>>()?).ok()
}

/// Returns whether the bytes begin with a byte order mark.
pub(super) fn has_mark(bytes: &[u8]) -> bool {
    let marks: [&[u8]; 4] = [UTF_8_MARK, b"\xff\xfe", b"\xfe\xff", b"\0\0\xfe\xff"];
    marks.iter().any(|mark| bytes.starts_with(mark))
}

/// Returns whether the bytes could be text in UTF-8, or in an encoding with one byte per character.
pub(crate) fn is_narrow_text(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte >= b' ' || byte.is_ascii_whitespace())
}

/// Recognizes UTF-16 and UTF-32 by their mark, or by the zeros in their first characters.
pub(crate) fn wide_encoding(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..]
        | [0, 0, 0xfe, 0xff, ..]
        | [b' '..=b'~', 0, 0, 0, b'\t'..=b'~', 0, 0, 0, ..]
        | [0, 0, 0, b' '..=b'~', 0, 0, 0, b'\t'..=b'~', ..] => Some("UTF-32"),
        [0xff, 0xfe, ..]
        | [0xfe, 0xff, ..]
        | [b' '..=b'~', 0, b'\t'..=b'~', 0, ..]
        | [0, b' '..=b'~', 0, b'\t'..=b'~', ..] => Some("UTF-16"),
        _ => None,
    }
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
