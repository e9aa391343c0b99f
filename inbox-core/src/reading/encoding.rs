//! Reads byte order marks, and tells text from binary data.

/// The UTF-8 byte order mark.
pub const UTF_8_MARK: &[u8] = b"\xef\xbb\xbf";

/// Decodes UTF-16 that starts with a byte order mark. Returns `None` for anything else, including invalid UTF-16.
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
pub(crate) fn has_byte_order_mark(bytes: &[u8]) -> bool {
    let marks: [&[u8]; 4] = [UTF_8_MARK, b"\xff\xfe", b"\xfe\xff", b"\0\0\xfe\xff"];
    marks.iter().any(|mark| bytes.starts_with(mark))
}

/// Returns whether the bytes could be text in UTF-8 or a single-byte encoding: no byte is below `0x20`, except for
/// whitespace.
pub(crate) fn is_narrow_text(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte >= b' ' || byte.is_ascii_whitespace())
}

/// Returns whether the bytes start like UTF-16 or UTF-32 text: with a byte order mark, or with two ASCII characters.
/// Such text must be rejected, although it can pass for UTF-8 or for a binary payload.
pub(crate) fn is_wide_text(bytes: &[u8]) -> bool {
    matches!(
        bytes,
        [0xff, 0xfe, ..]
            | [0xfe, 0xff, ..]
            | [0, 0, 0xfe, 0xff, ..]
            | [b' '..=b'~', 0, b'\t'..=b'~', 0, ..]
            | [0, b' '..=b'~', 0, b'\t'..=b'~', ..]
            | [b' '..=b'~', 0, 0, 0, b'\t'..=b'~', 0, 0, 0, ..]
            | [0, 0, 0, b' '..=b'~', 0, 0, 0, b'\t'..=b'~', ..]
    )
}
