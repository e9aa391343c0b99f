//! Formats payloads as JSON, text or a hex dump.

use std::fmt::Write as _;

use inbox_core::reading::unmarked;
use maud::{Markup, PreEscaped, html};
use serde::de::IgnoredAny;

/// The maximum number of bytes to show. The rest can be downloaded.
const LIMIT: usize = 64 << 10;
const BINARY_LIMIT: usize = 512;

/// Indentation stops at this depth, so that deeply nested JSON does not fill the output with spaces.
const MAX_INDENT_DEPTH: usize = 20;

/// A human-readable preview of a payload, as shown by the CLI.
///
/// JSON is split into indented lines, but each line is unchanged, so a search finds the text that an operator copies
/// from it. A byte order mark is omitted. Binary payloads are shown as a hex dump.
///
/// ```
/// let payload = inbox_ui::PayloadText::new(br#"{"order":17}"#);
/// assert_eq!(payload.text, "{\n  \"order\":17\n}");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PayloadText {
    /// `JSON`, `text` or `binary`.
    pub format: &'static str,
    /// The text, at most 64 KiB.
    pub text: String,
    /// Whether the text contains only the beginning of the payload.
    pub is_cut: bool,
}

impl PayloadText {
    /// Converts a payload to text.
    pub fn new(payload: &[u8]) -> Self {
        Self::with_json_as(payload, |json| truncate(&indented(json)))
    }

    fn with_json_as(payload: &[u8], shown: fn(&str) -> (String, bool)) -> Self {
        let (format, (text, is_cut)) = match std::str::from_utf8(&unmarked(payload)) {
            Ok(text) if serde_json::from_str::<IgnoredAny>(text).is_ok() => ("JSON", shown(text)),
            Ok(text) if !text.contains(is_binary) => ("text", truncate(text)),
            _ => {
                let shown = &payload[..payload.len().min(BINARY_LIMIT)];
                ("binary", (hex_dump(shown), shown.len() < payload.len()))
            }
        };
        Self { format, text, is_cut }
    }
}

/// A payload as the web UI shows it. Unlike [`PayloadText`], it adds no characters to JSON, so that a search also finds
/// text that spans several lines.
pub(crate) struct Preview {
    pub(crate) format: &'static str,
    pub(crate) html: Markup,
    pub(crate) is_cut: bool,
}

impl Preview {
    pub(crate) fn new(payload: &[u8]) -> Self {
        let PayloadText { format, text, is_cut } = PayloadText::with_json_as(payload, |json| truncate(json.trim()));
        let html = html! {
            pre.binary[format == "binary"] {
                // JSON with line breaks already has its producer's layout.
                @if format == "JSON" && !text.contains('\n') { (with_spans(&text)) } @else { (text) }
            }
        };
        Self { format, html, is_cut }
    }
}

/// Wraps each member of an object or array in a `<span>`, which the style sheet indents on a line of its own. `json`
/// may be truncated.
fn with_spans(json: &str) -> Markup {
    let (mut markup, mut written) = (String::new(), 0);
    let mut insert = |position: usize, tags: &str| {
        markup += &html! { (json[written..position]) }.into_string();
        markup += tags;
        written = position;
    };
    let (mut depth, mut previous) = (0_usize, ' ');
    let (mut in_string, mut is_escaped) = (false, false);
    for (position, c) in json.char_indices() {
        if in_string {
            in_string = is_escaped || c != '"';
            is_escaped = c == '\\' && !is_escaped;
        } else if !c.is_whitespace() {
            let (is_first, is_end) = (matches!(previous, '{' | '['), matches!(c, '}' | ']'));
            depth += usize::from(is_first);
            match (is_first, is_end) {
                _ if depth > MAX_INDENT_DEPTH => {}
                (true, false) => insert(position, "<span>"),
                (false, true) => insert(position, "</span>"),
                (false, false) if previous == ',' => insert(position, "</span><span>"),
                _ => {}
            }
            depth = depth.saturating_sub(usize::from(is_end));
            (previous, in_string) = (c, c == '"');
        }
    }
    insert(json.len(), &"</span>".repeat(depth.min(MAX_INDENT_DEPTH)));
    PreEscaped(markup)
}

/// Returns the bytes as a string if they are valid UTF-8, and otherwise as escaped ASCII.
pub(crate) fn bytes_as_text(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
}

fn is_binary(c: char) -> bool {
    c.is_control() && !matches!(c, '\n' | '\r' | '\t')
}

/// Truncates `text` to at most [`LIMIT`] bytes, and also returns whether anything was removed.
pub(crate) fn truncate(text: &str) -> (String, bool) {
    let end = (0..=LIMIT.min(text.len()))
        .rev()
        .find(|&end| text.is_char_boundary(end));
    let beginning = &text[..end.unwrap_or_default()];
    (beginning.into(), beginning.len() < text.len())
}

/// Puts each member of an object or array on an indented line, and changes whitespace only at the ends of lines. Stops
/// once the output exceeds [`LIMIT`] bytes.
fn indented(json: &str) -> String {
    let new_line = |text: &mut String, depth: usize| {
        text.truncate(text.trim_end().len());
        text.push('\n');
        text.extend(std::iter::repeat_n("  ", depth.min(MAX_INDENT_DEPTH)));
    };
    let (mut text, mut depth) = (String::new(), 0_usize);
    let (mut in_string, mut is_escaped) = (false, false);
    let mut previous = ',';
    for c in json.trim().chars() {
        if text.len() > LIMIT {
            break;
        }
        if in_string {
            text.push(c);
            in_string = is_escaped || c != '"';
            is_escaped = c == '\\' && !is_escaped;
            continue;
        }
        match c {
            '{' | '[' => {
                depth += 1;
                text.push(c);
                new_line(&mut text, depth);
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                let end = text.trim_end().len();
                if text[..end].ends_with(['{', '[']) {
                    text.truncate(end);
                } else {
                    new_line(&mut text, depth);
                }
                text.push(c);
            }
            ',' => {
                text.push(c);
                new_line(&mut text, depth);
            }
            c if c.is_whitespace() && matches!(previous, '{' | '[' | ',') => {}
            c => {
                text.push(c);
                in_string = c == '"';
            }
        }
        if !c.is_whitespace() {
            previous = c;
        }
    }
    text
}

/// Formats a hex dump with 16 bytes per line: offset, hex values and printable ASCII.
fn hex_dump(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (index, line) in bytes.chunks(16).enumerate() {
        let _ = write!(text, "{:04x} ", index * 16);
        for byte in line {
            let _ = write!(text, " {byte:02x}");
        }
        text.extend(std::iter::repeat_n("   ", 16 - line.len()));
        text.push_str("  ");
        text.extend(line.iter().map(|&byte| match byte {
            b' '..=b'~' => char::from(byte),
            _ => '.',
        }));
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_order_and_digits() {
        let json = r#"{"b": 12345678901234567890.10, "a" :[{"text":"x, \"{y}\\"},[ ],{}]}"#;
        let expected = r#"{
  "b": 12345678901234567890.10,
  "a" :[
    {
      "text":"x, \"{y}\\"
    },
    [],
    {}
  ]
}"#;
        let shown = PayloadText::new(json.as_bytes());
        assert_eq!(
            (shown.format, shown.text.as_str(), shown.is_cut),
            ("JSON", expected, false)
        );
    }

    #[test]
    fn spans_add_no_text_and_are_always_closed() {
        assert_eq!(
            with_spans(r#"{"a": [1,{}], "<,":"\"]"}"#)
                .into_string()
                .replace("&quot;", "'"),
            r"{<span>'a': [<span>1,</span><span>{}</span>], </span><span>'&lt;,':'\']'</span>}"
        );
        let deep = "[1,".repeat(30) + "[]" + &"]".repeat(30);
        for json in (0..=deep.len()).map(|end| &deep[..end]) {
            let markup = with_spans(json).into_string();
            assert_eq!(markup.matches("<span>").count(), markup.matches("</span>").count());
            assert_eq!(markup.replace("<span>", "").replace("</span>", ""), json);
        }
    }

    #[test]
    fn other_payloads_are_text_or_bytes() {
        let text = PayloadText::new("grüße\n".as_bytes());
        assert_eq!((text.format, text.text.as_str()), ("text", "grüße\n"));
        let binary = PayloadText::new(b"\x0a\x07order-1\xff\x00A234567");
        assert_eq!(binary.format, "binary");
        let line = "0000  0a 07 6f 72 64 65 72 2d 31 ff 00 41 32 33 34 35  ..order-1..A2345\n";
        assert!(binary.text.starts_with(line), "{}", binary.text);
        assert_eq!(binary.text.lines().count(), 2);
    }

    #[test]
    fn long_payloads_are_cut() {
        let deep = "[".repeat(200_000) + &"]".repeat(200_000);
        for payload in ["ü".repeat(LIMIT), deep, format!("[{}1]", "1,".repeat(LIMIT))] {
            let shown = PayloadText::new(payload.as_bytes());
            assert!(shown.is_cut && shown.text.len() <= LIMIT);
        }
        assert!(PayloadText::new(&[0; BINARY_LIMIT + 1]).is_cut);
    }
}
