//! Truncates text from handlers and producers, which can be arbitrarily long, before it is stored or logged.

use std::borrow::Cow;
use std::ops::Range;

use super::markers;

/// Text longer than this many bytes is truncated.
pub(crate) const MAX_BYTES: usize = 4_096;

/// How many bytes to keep from an error's beginning, root cause and end. They add up to less than [`MAX_BYTES`], to
/// leave room for the [`markers`], fixed phrases that must survive truncation.
const HEAD_BYTES: usize = 1_536;
const ROOT_CAUSE_BYTES: usize = 1_024;
const TAIL_BYTES: usize = 768;

const ELLIPSIS: &str = " […] ";

/// Truncates text longer than 4,096 bytes by replacing its middle with an ellipsis.
pub fn cut_text(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_BYTES {
        return text.into();
    }
    [slice(text, 0..HEAD_BYTES), tail(text, TAIL_BYTES)]
        .join(ELLIPSIS)
        .into()
}

/// Truncates an error like [`cut_text`], but keeps the phrases that tell an operator whether to retry, such
/// as "the message can never be processed".
pub fn cut_error(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_BYTES {
        return text.into();
    }
    around_root_cause(text, 0).into()
}

/// Truncates an error longer than [`MAX_BYTES`]. Keeps:
///
/// - its beginning and its end;
/// - the root cause, which starts at byte offset `root`;
/// - any of the [`markers`], which tell an operator whether to retry.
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
    for marker in [markers::CHECK_EFFECTS, markers::POISON] {
        if !parts.iter().any(|part| part.contains(marker)) && text.contains(marker) {
            parts.insert(1, marker);
        }
    }
    parts.join(ELLIPSIS)
}

/// Returns up to the last `bytes` bytes of `text`, which must be at least that long.
pub(crate) fn tail(text: &str, bytes: usize) -> &str {
    slice(text, text.len() - bytes..text.len())
}

/// Returns the part of `text` within `bytes`, shrunk to character boundaries.
///
/// Never cuts right after a backslash. We group similar errors by masking their quoted values, and splitting a `\"`
/// would change what counts as quoted.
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
