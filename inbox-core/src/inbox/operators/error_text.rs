//! What the error of a pending message tells. Stores keep only its text, so the texts here are part of the stored format.

use std::borrow::Cow;

use crate::PendingMessage;
use crate::error::POISON;

impl PendingMessage {
    /// Returns the first line of the error, with `*` instead of mail addresses, the paths of URLs, and longer words that
    /// contain a digit, such as ids. Similar errors have the same pattern. Long patterns are cut after about 300 bytes.
    pub fn error_pattern(&self) -> String {
        without_ids(&without_addresses(self.error_line()))
    }

    /// Returns whether the last attempt failed with [`Error::poison`](crate::Error::poison), so that a retry only helps
    /// after a change of the handler.
    pub fn is_poison(&self) -> bool {
        self.error.contains(POISON)
    }

    pub(super) fn error_line(&self) -> &str {
        self.error.lines().next().unwrap_or_default()
    }
}

pub(super) fn may_have_address(line: &str) -> bool {
    line.contains(['@', '/'])
}

fn without_addresses(line: &str) -> Cow<'_, str> {
    if !may_have_address(line) {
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

/// Returns where a mail address or the path of a URL begins. The host of a URL stays, because it says what has failed.
fn variable_part(word: &str) -> Option<usize> {
    if let Some((_, address)) = word.split_once("://") {
        let (_, path) = address.split_once(['/', '?'])?;
        return Some(word.len() - path.len());
    }
    let (before, domain) = word.split_once('@')?;
    let name = before.rsplit(['=', ':']).next()?.trim_start_matches('\'');
    (!name.is_empty() && domain.starts_with(char::is_alphanumeric)).then(|| before.len() - name.len())
}

pub(super) fn without_ids(line: &str) -> String {
    const LONGEST: usize = 300;
    let in_word = |c: char| c.is_alphanumeric() || c == '-';
    let mut pattern = String::new();
    for part in line.split_inclusive(|c| !in_word(c)) {
        if pattern.len() > LONGEST {
            pattern.push('…');
            break;
        }
        let word = part.trim_end_matches(|c| !in_word(c));
        // Shorter words are probably not ids, but numbers such as the status 503.
        let is_id = word.len() > 3 && word.contains(|c: char| c.is_ascii_digit()) || word.len() > LONGEST;
        pattern.push_str(if is_id { "*" } else { word });
        pattern.push_str(&part[word.len()..]);
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Message, MessageId, PendingState};

    #[test]
    fn similar_errors_have_the_same_pattern() {
        let pattern = |error: &str| {
            let id = MessageId::new("order-17").unwrap();
            let group = "billing".try_into().unwrap();
            let mut message = PendingMessage::new(group, Message::new(id, ""), PendingState::Dead);
            message.error = error.into();
            message.error_pattern()
        };
        let error = "customer c-17 of order e519b160-7c2d-400e-b105-586b05b70328 (v2) not found: HTTP 404\ndetails";
        assert_eq!(pattern(error), "customer * of order * (v2) not found: HTTP 404");
        assert_eq!(pattern("no such customer"), "no such customer");
        assert_eq!(pattern(""), "");
        assert_eq!(
            pattern("mailbox o'neil@example.com: full, to=<a.b@example.org>"),
            "mailbox *: full, to=<*>"
        );
        assert_eq!(
            pattern("GET (https://example.com/users/ann?a=b): 503"),
            "GET (https://example.com/*): 503"
        );
        assert_eq!(pattern("denied for 'app'@'db' @ I/O"), "denied for 'app'@'db' @ I/O");

        // A pattern must fit into a URL.
        let long = format!("{} {} at the end", "x".repeat(1_000_000), "SELECT ".repeat(1_000));
        assert_eq!(pattern(&long), format!("* {}…", "SELECT ".repeat(43)));
    }

    /// The handler can return the error inside an error of its own.
    #[test]
    fn poison_is_recognized_behind_another_error() {
        let id = MessageId::new("order-17").unwrap();
        let group = "billing".try_into().unwrap();
        let mut message = PendingMessage::new(group, Message::new(id, ""), PendingState::Dead);
        assert!(!message.is_poison());
        message.error = format!("cannot bill: {}", crate::Error::poison("no amount"));
        assert!(message.is_poison());
    }
}
