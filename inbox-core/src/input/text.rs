//! Plain text.

use std::borrow::Cow;
use std::fmt::Write;

use crate::{Error, ErrorKind, Result};

/// The most bytes in a search text, a duration, a time or the URL of a store.
pub const MAX_TEXT: usize = 4_096;

/// Reads a text to search for, without the spaces around it.
///
/// # Errors
///
/// Fails if the text is too long, or blank, which every message would match.
pub fn search_text(text: &str) -> Result<String> {
    check_size("the text", text.len(), MAX_TEXT)?;
    match trim(text) {
        "" => Err(invalid("it is blank")),
        text => Ok(text.into()),
    }
}

/// Replaces control characters and characters that change the direction of text by escapes such as `\u001b`. Otherwise,
/// a message could control a terminal, or hide what it contains. Filters also accept errors in this form.
pub fn printable(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    for character in text.chars() {
        let changes_direction = matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        );
        if character.is_control() || changes_direction {
            let _ = write!(clean, "\\u{:04x}", u32::from(character));
        } else {
            clean.push(character);
        }
    }
    clean
}

/// Removes the spaces and invisible characters that copying adds.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}'))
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
