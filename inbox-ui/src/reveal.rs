//! Makes invisible characters visible. This sees each whole page, so that no field can be forgotten.

use std::fmt::Write;

use inbox_core::input::{is_invisible, printable, printable_lines};

/// Escapes the invisible characters in a page of maud, in which each `<` begins a tag, and each `>` ends one.
pub(crate) fn reveal(page: &str) -> String {
    let (mut revealed, mut is_multiline) = (String::with_capacity(page.len()), false);
    for piece in page.split_inclusive('>') {
        let (text, tag) = piece.split_at(piece.find('<').unwrap_or(piece.len()));
        revealed += &if is_multiline {
            printable_lines(text)
        } else {
            printable(text)
        };
        revealed += &if tag.starts_with(r#"<input type="hidden""#) {
            with_char_references(tag)
        } else {
            printable(tag)
        };
        is_multiline = tag.starts_with("<pre") || tag.starts_with("<textarea");
    }
    revealed
}

/// Keeps the exact value of a hidden field, such as the name of a group. Control characters have no references.
fn with_char_references(tag: &str) -> String {
    tag.chars().fold(String::new(), |mut tag, character| {
        if is_invisible(character) && !character.is_control() {
            let _ = write!(tag, "&#{};", u32::from(character));
        } else {
            tag.push(character);
        }
        tag
    })
}
