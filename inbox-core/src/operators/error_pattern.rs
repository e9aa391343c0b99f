//! Normalizes an error by masking its message-specific values, so that errors with the same cause can be grouped.

use std::borrow::Cow;

use crate::error::truncate;
use crate::reading::invalid_value::InvalidValue;
use crate::store::types::PendingMessage;

/// The length in bytes after which a pattern is truncated, so that it fits in a URL.
const MAX_PATTERN_BYTES: usize = 300;

/// How many bytes of an error's first line we examine at its start, and again at its end. We need a limit because
/// earlier versions of this library stored errors of unlimited length.
const BYTES_PER_END: usize = 8_192;

/// A short number after one of these words, as in `HTTP 503`, identifies the cause and is not masked.
const CODE_KEYWORDS: [&str; 5] = ["http", "status", "code", "error", "errno"];

/// A quoted name after one of these words, as in `column "amount"`, identifies the cause and is not masked.
const NAME_KEYWORDS: [&str; 5] = ["field", "column", "constraint", "relation", "table"];

impl PendingMessage {
    /// Returns the error's first line with message-specific values replaced by `*`, so that errors with the same cause
    /// have the same pattern.
    ///
    /// Quoted text, words that contain a digit, email addresses and URL paths are masked. A value is kept if the
    /// preceding word shows that it identifies the cause, as in `HTTP 503` or `column "amount"`. Long patterns are
    /// truncated after about 300 bytes.
    pub fn error_pattern(&self) -> String {
        // Mask quoted text first. A placeholder inside quotes, as in the output of `unwrap`, would split a group.
        let line = without_quoted(&head_and_tail(self.error_line()));
        // JSON decode errors are stored without their invalid value since version 0.1.9. Put a placeholder back, so
        // that they form one group with the errors that were stored earlier.
        match InvalidValue::find(&line) {
            Some(value) if value.is_removed => without_unquoted_values(&value.masked()),
            _ => without_unquoted_values(&line),
        }
    }
}

fn without_unquoted_values(line: &str) -> String {
    without_lists(&without_numbers(&without_addresses(line)))
}

/// Shortens a long error line by removing its middle. We keep the end because it often states the cause. The end may
/// also hold the closing quote of a long value, which we need in order to mask that value.
fn head_and_tail(line: &str) -> Cow<'_, str> {
    if line.len() <= 2 * BYTES_PER_END {
        return line.into();
    }
    [
        truncate::slice(line, 0..BYTES_PER_END),
        truncate::tail(line, BYTES_PER_END),
    ]
    .concat()
    .into()
}

fn ends_with_one_of(text: &str, words: &[&str]) -> bool {
    let text = text.trim_end_matches([' ', ':', '=', '(']);
    let last = text.rsplit(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
    words.iter().any(|word| word.eq_ignore_ascii_case(last))
}

fn without_quoted(line: &str) -> String {
    let mut pattern = String::new();
    let mut rest = line;
    // For each opening quote, we search the rest of the line for its closing quote. A line with many unclosed quotes
    // would take quadratic time, so we count them, and stop searching after ten.
    let mut open_quotes = 0;
    while let Some(first) = rest.chars().next() {
        rest = &rest[first.len_utf8()..];
        // An apostrophe inside a word, as in "can't", does not open a quote.
        let may_begin = open_quotes < 10 && (first != '\'' || !pattern.ends_with(char::is_alphanumeric));
        let quote = closing_quote(first).filter(|_| may_begin);
        let end = quote.and_then(|quote| end_of_quoted(rest, quote));
        open_quotes += usize::from(quote.is_some() && end.is_none());
        let is_name = end.is_some() && ends_with_one_of(&pattern, &NAME_KEYWORDS);
        pattern.push(first);
        if let Some((quote, end)) = quote.zip(end) {
            pattern.push_str(if is_name { &rest[..end] } else { "*" });
            pattern.push(quote);
            rest = &rest[end + quote.len_utf8()..];
        }
    }
    pattern
}

const fn closing_quote(opening: char) -> Option<char> {
    match opening {
        '"' | '\'' | '`' => Some(opening),
        '“' => Some('”'),
        '‘' => Some('’'),
        '«' => Some('»'),
        _ => None,
    }
}

/// Returns the byte offset of the closing quote in `text`, which starts just after the opening quote. A quote character
/// does not close the value if it is escaped with a backslash, or if a letter or digit follows it, as in `'O'Brien'`.
fn end_of_quoted(text: &str, quote: char) -> Option<usize> {
    let mut characters = text.char_indices();
    while let Some((index, character)) = characters.next() {
        if character == '\\' {
            characters.next();
        } else if character == quote && !characters.as_str().starts_with(char::is_alphanumeric) {
            return Some(index);
        }
    }
    None
}

fn without_addresses(line: &str) -> Cow<'_, str> {
    if !line.contains(['@', '/']) {
        return line.into();
    }
    let is_separator = |c: char| c.is_whitespace() || "\"`<>()[]{},;".contains(c);
    let mut pattern = String::new();
    for part in line.split_inclusive(is_separator) {
        let word = part.trim_end_matches(|c| is_separator(c) || ".:!?'".contains(c));
        match variable_part(word) {
            Some(start) => pattern.extend([&word[..start], "*", &part[word.len()..]]),
            None => pattern.push_str(part),
        }
    }
    pattern.into()
}

/// Returns the offset in `word` at which an email address or a URL's path starts. A URL's host is not masked, because
/// it identifies the service that failed.
fn variable_part(word: &str) -> Option<usize> {
    if let Some((_, address)) = word.split_once("://") {
        let (_, path) = address.split_once(['/', '?'])?;
        return Some(word.len() - path.len());
    }
    let (before, domain) = word.split_once('@')?;
    let name = before.rsplit(['=', ':']).next()?.trim_start_matches('\'');
    (!name.is_empty() && domain.starts_with(char::is_alphanumeric)).then(|| before.len() - name.len())
}

/// Replaces each word that contains a digit with `*`, unless it is a short code after one of the [`CODE_KEYWORDS`].
///
/// Also masks any word longer than [`MAX_PATTERN_BYTES`], and truncates the result at about that length.
fn without_numbers(line: &str) -> String {
    let is_value = |before: &str, word: &str| word.len() > 3 || !ends_with_one_of(before, &CODE_KEYWORDS);
    let in_word = |c: char| c.is_alphanumeric() || c == '-';
    let mut pattern = String::new();
    for part in line.split_inclusive(|c| !in_word(c)) {
        if pattern.len() > MAX_PATTERN_BYTES {
            pattern.push('…');
            break;
        }
        let word = part.trim_end_matches(|c| !in_word(c));
        let varies =
            word.contains(|c: char| c.is_ascii_digit()) && is_value(&pattern, word) || word.len() > MAX_PATTERN_BYTES;
        pattern.push_str(if varies { "*" } else { word });
        pattern.push_str(&part[word.len()..]);
    }
    pattern
}

/// Collapses runs of masked values into a single `*`, so that `12.50`, `10:30:05` and `1, 2, 3` give the same pattern
/// however many parts they have.
fn without_lists(pattern: &str) -> String {
    let mut pattern = pattern.to_owned();
    for (list, collapsed) in [
        ("*.*", "*"),
        ("*:*", "*"),
        ("*,*", "*"),
        ("*, *", "*"),
        (r#""*", "*""#, r#""*""#),
    ] {
        while pattern.contains(list) {
            pattern = pattern.replace(list, collapsed);
        }
    }
    pattern
}
