//! [`InvalidValue`]: finds the payload value that serde quotes in its "invalid type" and "invalid value" errors.

/// The kinds of value that serde quotes, each with a placeholder in the quotes that serde uses for that kind.
const KINDS: [(&str, &str); 5] = [
    ("string", r#""*""#),
    ("integer", "`*`"),
    ("floating point", "`*`"),
    ("boolean", "`*`"),
    ("character", "`*`"),
];

/// An error text, split around its invalid value. serde exposes these errors only as text, such as
/// `invalid type: string "secret", expected u64 at line 1 column 8`.
pub(crate) struct InvalidValue<'a> {
    before: &'a str,
    placeholder: &'static str,
    after: &'a str,
    /// Whether the value was already removed, as in `invalid type: string, expected u64`.
    pub(crate) is_removed: bool,
}

impl<'a> InvalidValue<'a> {
    /// Splits a text that starts with serde's error.
    pub(crate) fn at_start(text: &'a str) -> Option<Self> {
        Self::at(text, 0)
    }

    /// Splits a text at the first such error that it contains.
    pub(crate) fn find(text: &'a str) -> Option<Self> {
        text.match_indices("invalid ")
            .find_map(|(start, _)| Self::at(text, start))
    }

    fn at(text: &'a str, start: usize) -> Option<Self> {
        let prefixes = ["invalid type: ", "invalid value: "];
        let rest = prefixes.iter().find_map(|prefix| text[start..].strip_prefix(prefix))?;
        let (rest, placeholder) = KINDS
            .iter()
            .find_map(|(kind, placeholder)| Some((rest.strip_prefix(kind)?, *placeholder)))?;
        let is_removed = rest.starts_with(", expected ");
        Some(Self {
            before: &text[..text.len() - rest.len()],
            placeholder,
            after: if is_removed {
                rest
            } else {
                after_value(rest.strip_prefix(' ')?)?
            },
            is_removed,
        })
    }

    /// Returns the text without the value and its quotes.
    pub(crate) fn removed(&self) -> String {
        [self.before, self.after].concat()
    }

    /// Returns the text with a quoted `*` as the value.
    pub(crate) fn masked(&self) -> String {
        [self.before, " ", self.placeholder, self.after].concat()
    }
}

/// Returns the rest of a serde error message after the value with which `text` starts. serde prints a string value
/// escaped and in double quotes, and any other value in backticks.
fn after_value(text: &str) -> Option<&str> {
    let mut chars = text.chars();
    match chars.next()? {
        '"' => {
            while let Some(next) = chars.next() {
                match next {
                    '\\' => _ = chars.next(),
                    '"' => break,
                    _ => {}
                }
            }
        }
        // The value's first character can itself be a backtick.
        '`' => _ = chars.by_ref().skip(1).find(|next| *next == '`'),
        _ => return None,
    }
    Some(chars.as_str())
}
