//! Cuts the texts of handlers and producers, which can have any length, before they are stored or logged.

use std::borrow::Cow;
use std::ops::Range;

use super::markers;

/// A text with more bytes is cut.
pub(crate) const MAX_BYTES: usize = 4_096;

/// The bytes that are kept of each part. The rest of [`MAX_BYTES`] is for the markers.
const HEAD_BYTES: usize = 1_536;
const ROOT_CAUSE_BYTES: usize = 1_024;
const TAIL_BYTES: usize = 768;

const ELLIPSIS: &str = " […] ";

/// Cuts the middle out of a text with more than 4,096 bytes.
pub fn cut_text(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_BYTES {
        return text.into();
    }
    [slice(text, 0..HEAD_BYTES), tail(text, TAIL_BYTES)]
        .join(ELLIPSIS)
        .into()
}

/// Like [`cut_text`], but keeps all that any version reads from a stored error.
pub fn cut_error(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_BYTES {
        return text.into();
    }
    around_root_cause(text, 0).into()
}

/// Cuts an error with more than [`MAX_BYTES`] bytes, whose root cause begins at the byte `root`.
pub(crate) fn around_root_cause(text: &str, root: usize) -> String {
    let root_end = root + ROOT_CAUSE_BYTES;
    let mut parts = if root <= HEAD_BYTES {
        vec![slice(text, 0..root_end.max(HEAD_BYTES)), tail(text, TAIL_BYTES)]
    } else if root_end + TAIL_BYTES >= text.len() {
        vec![
            slice(text, 0..HEAD_BYTES),
            tail(text, TAIL_BYTES.max(text.len() - root)),
        ]
    } else {
        vec![
            slice(text, 0..HEAD_BYTES),
            slice(text, root..root_end),
            tail(text, TAIL_BYTES),
        ]
    };
    for marker in markers::EFFECT_MARKERS.into_iter().chain([markers::POISON]) {
        if !parts.iter().any(|part| part.contains(marker)) && text.contains(marker) {
            // Insert the marker after the first part, because consumers also read the beginning and the end of the
            // text.
            parts.insert(1, marker);
        }
    }
    parts.join(ELLIPSIS)
}

/// Returns at most the last `bytes` of a longer text.
pub(crate) fn tail(text: &str, bytes: usize) -> &str {
    slice(text, text.len() - bytes..text.len())
}

/// Returns the whole characters within a range of bytes. It splits no escaped quote, which would change an error's
/// pattern.
pub(crate) fn slice(text: &str, bytes: Range<usize>) -> &str {
    let follows_backslash = |position: usize| text[..position].ends_with('\\');
    let mut boundaries = (bytes.start..=bytes.end).filter(|position| {
        *position == text.len() || (text.is_char_boundary(*position) && !follows_backslash(*position))
    });
    match (boundaries.next(), boundaries.next_back()) {
        (Some(first), Some(last)) => &text[first..last],
        _ => "",
    }
}
