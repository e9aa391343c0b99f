//! Trims text that operators enter, and escapes text that is shown to them.

use std::borrow::Cow;
use std::fmt::Write;

use crate::error::{Error, ErrorKind, Result};

/// The maximum length in bytes of a search string, a duration, a time or a store URL.
pub const MAX_TEXT: usize = 4_096;

/// Parses a search string, trimming surrounding whitespace.
///
/// # Errors
///
/// Fails if the text is too long or blank. A blank search would match every message.
pub fn search_text(text: &str) -> Result<String> {
    check_size("the text", text.len(), MAX_TEXT)?;
    match trim(text) {
        "" => Err(invalid("it is blank")),
        text => Ok(text.into()),
    }
}

/// Returns whether a character is invisible or looks like a plain space.
///
/// This covers control characters, format characters such as bidirectional overrides, whitespace other than the ASCII
/// space, and everything that Unicode allows fonts to ignore.
pub fn is_invisible(character: char) -> bool {
    // Unicode's `Cf` (format) category, its `Default_Ignorable_Code_Point` property, and the blank Braille pattern.
    let is_ignored = matches!(
        u32::from(character),
        0xad | 0x34f | 0x600..=0x605 | 0x61c | 0x6dd | 0x70f | 0x890..=0x891 | 0x8e2 | 0x115f..=0x1160
            | 0x17b4..=0x17b5 | 0x180b..=0x180f | 0x200b..=0x200f | 0x202a..=0x202e | 0x2060..=0x206f | 0x2800 | 0x3164
            | 0xfe00..=0xfe0f | 0xfeff | 0xffa0 | 0xfff0..=0xfffb | 0x1_10bd | 0x1_10cd | 0x1_3430..=0x1_343f
            | 0x1_bca0..=0x1_bca3 | 0x1_d173..=0x1_d17a | 0xe_0000..=0xe_0fff
    );
    !matches!(character, ' '..='~') && (is_ignored || character.is_control() || character.is_whitespace())
}

/// Replaces [invisible](is_invisible) characters with JSON escapes, such as `\u001b`.
///
/// Without escaping, a message could send control sequences to a terminal or hide part of its content. Filters and
/// [`ids`](super::ids) also accept the escaped form.
pub fn printable(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    for character in text.chars() {
        if is_invisible(character) {
            for unit in character.encode_utf16(&mut [0; 2]) {
                let _ = write!(clean, "\\u{unit:04x}");
            }
        } else {
            clean.push(character);
        }
    }
    clean
}

/// Like [`printable`], but keeps line breaks and tabs.
pub fn printable_lines(text: &str) -> String {
    // Many producers end lines with CR LF.
    let text = text.replace("\r\n", "\n");
    let parts = text.split_inclusive(['\n', '\t']);
    parts.fold(String::with_capacity(text.len()), |lines, part| {
        let (line, end) = part.split_at(part.len() - usize::from(part.ends_with(['\n', '\t'])));
        lines + &printable(line) + end
    })
}

/// Truncates text to 300 characters for display in a list or an error. Appends `…` if anything was removed.
pub fn short(text: &str) -> String {
    const MAX_CHARS: usize = 300;
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into(),
    }
}

/// Decodes the escapes that [`printable`] produces, because operators paste the escaped text back into searches.
pub(crate) fn unescaped(text: &str) -> Cow<'_, str> {
    if !text.contains("\\u") {
        return text.into();
    }
    let mut plain = String::new();
    let mut rest = text;
    while let Some(start) = rest.find("\\u") {
        let (character, length) = escape_at(&rest[start..]).unwrap_or(('\\', 1));
        plain.push_str(&rest[..start]);
        plain.push(character);
        rest = &rest[start + length..];
    }
    (plain + rest).into()
}

/// Decodes the `\uXXXX` escape (or surrogate pair) at the start of `text`, if it stands for an invisible character.
/// Returns the character and the escape's length in bytes.
fn escape_at(text: &str) -> Option<(char, usize)> {
    const LENGTH: usize = 6;
    let unit = |start: usize| u16::from_str_radix(text.get(start..start + LENGTH)?.strip_prefix("\\u")?, 16).ok();
    let character = char::decode_utf16([0, LENGTH].into_iter().map_while(unit))
        .next()?
        .ok()?;
    is_invisible(character).then(|| (character, LENGTH * character.len_utf16()))
}

/// Trims the leading and trailing spaces and invisible characters that copy and paste often adds.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|character| character == ' ' || is_invisible(character))
}

pub(super) fn check_size(what: &str, bytes: usize, limit: usize) -> Result<()> {
    if bytes > limit {
        return Err(invalid(format!("{what} is too long; the limit is {limit} bytes")));
    }
    Ok(())
}

pub(super) fn invalid(problem: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidInput, problem)
}
