//! Formats human-readable output: tables, times and counts. Also escapes invisible characters in untrusted text.

use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use console::{Term, measure_text_width, truncate_str};
use inbox::input::short;
pub(crate) use inbox::input::{printable as clean, printable_lines as clean_lines};

/// Truncates and escapes user input, so that an error message can quote it safely.
pub(crate) fn echo(typed: &str) -> String {
    clean(&short(typed))
}

pub(crate) fn echo_path(path: &Path) -> String {
    echo(&path.to_string_lossy())
}

/// Truncates each line to the width of the terminal, if standard output is a terminal.
pub(crate) fn fit_to_terminal(text: &str) -> String {
    let Some((_, width)) = Term::stdout().size_checked() else {
        return text.into();
    };
    text.lines().fold(String::new(), |fitted, line| {
        fitted + &truncate_str(line, width.into(), "…") + "\n"
    })
}

/// Aligns the columns of a table.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or_default();
    let cells = |column| rows.iter().filter_map(move |row: &Vec<String>| row.get(column));
    let widths: Vec<usize> = (0..columns)
        .map(|column| {
            cells(column)
                .map(|cell| measure_text_width(cell))
                .max()
                .unwrap_or_default()
        })
        .collect();
    rows.iter().fold(String::new(), |table, row| {
        let line = row.iter().zip(&widths).fold(String::new(), |line, (cell, width)| {
            line + cell + &" ".repeat(width - measure_text_width(cell) + 2)
        });
        table + line.trim_end() + "\n"
    })
}

/// Removes a column from a table if every cell below the header equals `empty`.
pub(crate) fn hide_if_empty(rows: &mut [Vec<String>], column: usize, empty: &str) {
    if rows.iter().skip(1).all(|row| row[column] == empty) {
        for row in rows {
            row.remove(column);
        }
    }
}

/// Formats a time as RFC 3339 with millisecond precision, for both text and JSON output.
pub(crate) fn time(time: SystemTime) -> String {
    timestamp(&humantime::format_rfc3339_millis(time))
}

/// Formats a time as RFC 3339 without rounding, so that a suggested command filters on exactly the same time.
pub(crate) fn exact_time(time: SystemTime) -> String {
    timestamp(&humantime::format_rfc3339(time))
}

fn timestamp(time: &humantime::Rfc3339Timestamp) -> String {
    let mut text = String::new();
    // humantime cannot print times before 1970 or after 9999.
    let printed = *time.get_ref() >= UNIX_EPOCH && write!(text, "{time}").is_ok();
    if printed { text } else { "unknown".into() }
}

/// Formats a duration with its units spelled out, such as `1 hour 6 minutes`, so that they cannot be misread.
pub(crate) fn in_words(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let parts = [
        (seconds / 86_400, "day"),
        (seconds / 3_600 % 24, "hour"),
        (seconds / 60 % 60, "minute"),
        (seconds % 60, "second"),
        (duration.subsec_millis().into(), "millisecond"),
    ];
    let parts = parts.into_iter().filter(|(amount, _)| *amount > 0);
    let parts: Vec<String> = parts.map(|(amount, unit)| count(amount, unit)).collect();
    if parts.is_empty() {
        count(duration.subsec_nanos().into(), "nanosecond")
    } else {
        parts.join(" ")
    }
}

/// Formats the time elapsed since `time`, such as `5m`.
pub(crate) fn age(time: SystemTime) -> String {
    duration(time.elapsed().unwrap_or_default())
}

/// Formats a duration in a single unit, rounded down, such as `5m`.
pub(crate) fn duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ 0..60 => format!("{seconds}s"),
        seconds @ 60..3_600 => format!("{}m", seconds / 60),
        seconds @ 3_600..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Formats a count with a singular or plural noun, such as `1 message` or `2 messages`.
pub(crate) fn count(amount: u64, noun: &str) -> String {
    format!("{amount} {noun}{}", if amount == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            clean("a\u{1b}[31m\u{9b}\n\u{202e}é"),
            "a\\u001b[31m\\u009b\\u000a\\u202eé"
        );
        assert_eq!(clean_lines("a\r\n\tb\u{7}\n"), "a\n\tb\\u0007\n");
    }

    #[test]
    fn table_columns_are_aligned() {
        let rows = [["a", "bcd"], ["café", "e"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(table(&rows), "a     bcd\ncafé  e\n");
    }
}
