//! [`Field`]: the path to a message's type or id in a JSON payload.

use std::collections::BTreeMap;
use std::fmt;

use inbox_core::reading::{json_problem, unmarked};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// A JSON object key. `None` if it contains an unpaired surrogate, which JSON allows but a `String` cannot hold.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Name(Option<String>);

impl From<String> for Name {
    fn from(name: String) -> Self {
        Self(Some(name))
    }
}

impl<'j> Deserialize<'j> for Name {
    fn deserialize<D: Deserializer<'j>>(json: D) -> Result<Self, D::Error> {
        let quoted = <&RawValue>::deserialize(json)?;
        Ok(Self(serde_json::from_str(quoted.get()).ok()))
    }
}

/// The members of a JSON object, or the elements of an array keyed by index. Values stay unparsed, so that large
/// numbers keep their precision, and an unusual key or value elsewhere does not prevent reading the field that we need.
#[derive(Default)]
pub(crate) struct Members(BTreeMap<Name, Box<RawValue>>);

impl Members {
    /// Parses the top level of a payload. A non-JSON payload has no members, but one that starts with `{` and is
    /// malformed returns an error.
    pub(crate) fn of_payload(payload: &[u8]) -> Result<Self, String> {
        let json = unmarked(payload);
        Self::parse(&json).map_err(|error| json_problem(&json, &error, None))
    }

    fn parse(json: &[u8]) -> serde_json::Result<Self> {
        if json.trim_ascii_start().starts_with(b"{") {
            return serde_json::from_slice(json).map(Self);
        }
        let elements: Vec<Box<RawValue>> = serde_json::from_slice(json).unwrap_or_default();
        let indexes = (0_usize..).map(|index| Name::from(index.to_string()));
        Ok(Self(indexes.zip(elements).collect()))
    }

    /// Calls `read` with the raw JSON value at `path`.
    fn read_at(&self, path: &[Name], read: fn(&str) -> Option<String>) -> Option<String> {
        let (name, rest) = path.split_first()?;
        let json = self.0.get(name)?.get();
        if !rest.is_empty() {
            return Self::parse(json.as_bytes()).ok()?.read_at(rest, read);
        }
        read(json)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Field {
    /// The key or JSON Pointer as the application wrote it.
    pub(crate) name: String,
    path: Vec<Name>,
}

impl Field {
    /// Creates a field from a top-level key, or from a JSON Pointer if `name` starts with `/`.
    pub(crate) fn new(name: String) -> Self {
        let unescape = |part: &str| part.replace("~1", "/").replace("~0", "~");
        let path = match name.strip_prefix('/') {
            Some(pointer) => pointer.split('/').map(unescape).map(Name::from).collect(),
            None => vec![name.clone().into()],
        };
        Self { name, path }
    }

    /// Returns the field as a JSON Pointer, which is the same for `type` and `/type`.
    pub(crate) fn pointer(&self) -> String {
        let escape = |Name(part): &Name| {
            part.as_deref()
                .unwrap_or_default()
                .replace('~', "~0")
                .replace('/', "~1")
        };
        self.path.iter().flat_map(|part| ["/".into(), escape(part)]).collect()
    }

    /// Returns the field's value as text, or `None` unless it is a string, number or boolean.
    pub(crate) fn value_in(&self, payload: &Members) -> Option<String> {
        payload.read_at(&self.path, |json| match json.as_bytes() {
            [b'"', ..] => serde_json::from_str(json).ok(),
            [b'{' | b'[', ..] | b"null" => None,
            _ => Some(json.into()),
        })
    }

    /// Returns the field's value if it is a string or an integer. Other numbers are excluded because they have several
    /// spellings and may be rounded. Message ids derive from the result, so this behavior must never change.
    pub(crate) fn text_or_integer_in(&self, payload: &Members) -> Option<String> {
        payload.read_at(&self.path, |json| match json.as_bytes() {
            [b'"', ..] => serde_json::from_str(json).ok(),
            [b'-', digits @ ..] | digits => digits.iter().all(u8::is_ascii_digit).then(|| json.into()),
        })
    }
}

impl PartialEq for Field {
    fn eq(&self, other: &Self) -> bool {
        self.path == other.path
    }
}

impl Eq for Field {}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.name)
    }
}
