//! Subject patterns, which routes and [subject filters](field@crate::PendingFilter::subject) share.

use super::text::{printable, unescaped};

/// Returns whether a route's `pattern` matches `subject`. `*` matches exactly one dot-separated segment, and a trailing
/// `>` matches one or more.
pub fn matches_pattern(pattern: &str, subject: &str) -> bool {
    matches_with(pattern, subject, |wanted, segment| wanted == segment)
}

/// Like [`matches_pattern`], but also decodes the escapes that [`exact_subject`] writes.
pub(crate) fn matches_subject_filter(filter: &str, subject: &str) -> bool {
    matches_with(filter, subject, |wanted, segment| {
        let wanted = wanted
            .strip_prefix('\\')
            .filter(|rest| needs_escape(rest))
            .unwrap_or(wanted);
        wanted == segment || unescaped(wanted) == segment
    })
}

fn matches_with(pattern: &str, subject: &str, is_same: fn(&str, &str) -> bool) -> bool {
    let (mut pattern, mut segments) = (pattern.split('.').peekable(), subject.split('.'));
    while let Some(wanted) = pattern.next() {
        match (wanted, segments.next()) {
            (">", Some(_)) if pattern.peek().is_none() => return true,
            (wanted, Some(segment)) if wanted == "*" || is_same(wanted, segment) => {}
            _ => return false,
        }
    }
    segments.next().is_none()
}

/// Returns a [printable] subject filter that selects `subject` without treating any part of it as a wildcard.
///
/// Producers choose subjects, and most brokers allow `*` and `>` in them. Display subjects in this form, so that an
/// operator who copies one into a filter does not select other subjects too.
///
/// ```
/// # use inbox_core::input::exact_subject;
/// assert_eq!(exact_subject("mail.welcome"), "mail.welcome");
/// assert_eq!(exact_subject("mail.*"), r"mail.\*");
/// ```
pub fn exact_subject(subject: &str) -> String {
    let escaped = |segment| {
        format!(
            "{}{}",
            if needs_escape(segment) { "\\" } else { "" },
            printable(segment)
        )
    };
    subject.split('.').map(escaped).collect::<Vec<_>>().join(".")
}

/// Returns advice for the operator if a subject filter has a `*` or `>` that is neither a wildcard nor escaped, as in
/// `mail*`. Such a filter is valid, because a subject can contain these characters, but it is probably a mistake.
pub fn wildcard_hint(filter: &str) -> Option<&'static str> {
    let fixed = filter.strip_suffix(".>").unwrap_or(filter);
    let is_misplaced = |segment: &str| segment == ">" || segment.contains(['*', '>']) && !needs_escape(segment);
    (filter != ">" && fixed.split('.').any(is_misplaced))
        .then_some("in a subject, `*` is a wildcard only alone between dots, and `>` only alone after the last dot")
}

/// Returns whether a filter would read this segment as a wildcard, or as an escaped one.
fn needs_escape(segment: &str) -> bool {
    matches!(segment.trim_start_matches('\\'), "*" | ">")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_subject_selects_only_that_subject() {
        let subjects = [
            "",
            "a",
            "*",
            ">",
            r"\*",
            r"\\*",
            "a.b",
            "a.*",
            "a.>",
            r"a.\>",
            "a.>.b",
            "a*",
            "a\u{1b}.*",
        ];
        for subject in subjects {
            let filter = exact_subject(subject);
            let selected: Vec<_> = subjects
                .into_iter()
                .filter(|other| matches_subject_filter(&filter, other))
                .collect();
            assert_eq!(selected, [subject]);
        }
    }

    #[test]
    fn only_misplaced_wildcards_get_a_hint() {
        for filter in ["", "a", "*", ">", "*.a.>", r"a.\*", r"\>.a"] {
            assert_eq!(wildcard_hint(filter), None, "{filter}");
        }
        for filter in ["a*", "a>", "a.>.b", ">.>", "a.**"] {
            assert!(wildcard_hint(filter).is_some(), "{filter}");
        }
    }
}
