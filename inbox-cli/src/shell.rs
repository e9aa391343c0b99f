//! POSIX shell quoting for the commands that the CLI suggests.

use std::fmt::Write;

use inbox::input::is_invisible;

/// Returns whether a user can type the text into a shell without quotes.
pub(crate) fn is_shell_safe(text: &str) -> bool {
    let is_shell_safe = |c: char| c.is_alphanumeric() && !is_invisible(c) || "-_.:/@+=,".contains(c);
    (1..=64).contains(&text.len()) && !text.starts_with(['-', '=']) && text.chars().all(is_shell_safe)
}

/// Quotes a value as a single shell word. Invisible characters become `printf` escapes, so that the result is safe to
/// print and copy.
pub(crate) fn quote(value: &str) -> String {
    if is_shell_safe(value) {
        return value.into();
    }
    if !value.contains(is_invisible) {
        return format!("'{}'", value.replace('\'', r"'\''"));
    }
    // Use `$(printf ..)`, because not all shells support `$'..'`. Command substitution strips trailing newlines, so
    // those are appended literally.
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

/// Formats `--name value`, with the value quoted for the shell.
pub(crate) fn flag(name: &str, value: &str) -> String {
    // Use `=` if the value starts with a hyphen. After a space, it would be parsed as another option.
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{separator}{}", quote(value))
}
