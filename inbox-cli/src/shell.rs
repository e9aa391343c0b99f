//! Writes values so that a POSIX shell passes them on unchanged.

use std::fmt::Write;

use inbox::input::is_invisible;

/// Returns whether a user can type the text into a shell without quotes.
pub(crate) fn is_shell_safe(text: &str) -> bool {
    let is_shell_safe = |c: char| c.is_alphanumeric() && !is_invisible(c) || "-_.:/@+=,".contains(c);
    (1..=64).contains(&text.len()) && !text.starts_with(['-', '=']) && text.chars().all(is_shell_safe)
}

/// Returns a value as one word without invisible characters.
pub(crate) fn quote(value: &str) -> String {
    if is_shell_safe(value) {
        return value.into();
    }
    if !value.contains(is_invisible) {
        return format!("'{}'", value.replace('\'', r"'\''"));
    }
    // Not all shells know `$'..'`. But `$(..)` drops the line breaks at its end.
    let (start, line_breaks) = value.split_at(value.trim_end_matches('\n').len());
    let escaped = start.bytes().fold(String::new(), |mut escaped, byte| {
        if byte.is_ascii_alphanumeric() || byte == b' ' {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "\\{byte:03o}");
        }
        escaped
    });
    format!(r#""$(printf '{escaped}'){line_breaks}""#)
}

/// Returns an option with its value.
pub(crate) fn flag(name: &str, value: &str) -> String {
    // After a space, such a value would count as the next option.
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{separator}{}", quote(value))
}
