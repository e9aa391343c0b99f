//! [`Headers`], the headers of a message.

use std::fmt;

use serde_json::Value;

use crate::{Error, ErrorKind, Result};

/// The headers of a message, in the broker's order. A name can occur more than once.
///
/// Values are bytes. [`get`](Self::get) only returns values that are valid UTF-8.
///
/// ```
/// use inbox_core::Headers;
///
/// let headers = Headers::from_iter([("Nats-Msg-Id", "order-17"), ("traceparent", "00-...")]);
/// assert_eq!(headers.get("Nats-Msg-Id"), Some("order-17"));
/// assert_eq!(Headers::from_json(&headers.to_json())?, headers);
/// # Ok::<_, inbox_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Headers(Vec<(String, Vec<u8>)>);

impl Headers {
    /// Creates an empty list of headers.
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Appends a header.
    pub fn push(&mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) {
        self.0.push((name.into(), value.into()));
    }

    /// Removes all values of a header. The name is not case-sensitive.
    pub fn remove(&mut self, name: &str) {
        self.0.retain(|(other, _)| !other.eq_ignore_ascii_case(name));
    }

    /// Returns the first text value of a header. The name is case-sensitive.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter()
            .filter(|(other, _)| *other == name)
            .find_map(|(_, value)| std::str::from_utf8(value).ok())
    }

    /// Returns the first value of a header, text or not. The name is case-sensitive.
    pub fn get_bytes(&self, name: &str) -> Option<&[u8]> {
        self.iter().find_map(|(other, value)| (other == name).then_some(value))
    }

    /// Returns all headers, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_slice()))
    }

    /// Returns the number of headers.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there are no headers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Converts the headers to JSON for a store: `[["Nats-Msg-Id","order-17"],...]`. Values that are not text become
    /// lists of bytes.
    pub fn to_json(&self) -> String {
        let pairs = self.iter().map(|(name, value)| {
            let value = std::str::from_utf8(value).map_or_else(|_| Value::from(value), Value::from);
            Value::Array(vec![name.into(), value])
        });
        Value::Array(pairs.collect()).to_string()
    }

    /// Parses the output of [`to_json`](Self::to_json).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Store`] if `json` has a different format.
    pub fn from_json(json: &str) -> Result<Self> {
        let read = |json| -> Option<Self> {
            let pairs: Vec<(String, Value)> = serde_json::from_str(json).ok()?;
            let pairs = pairs.into_iter().map(|(name, value)| {
                let bytes = match value {
                    Value::String(text) => text.into_bytes(),
                    bytes => serde_json::from_value(bytes).ok()?,
                };
                Some((name, bytes))
            });
            pairs.collect::<Option<_>>().map(Self)
        };
        read(json).ok_or_else(|| {
            Error::new(
                ErrorKind::Store,
                "cannot read the headers of a pending message: they are not a JSON list of pairs; check \
                 whether another program has changed them",
            )
        })
    }
}

impl<N: Into<String>, V: Into<Vec<u8>>> FromIterator<(N, V)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        let pairs = pairs.into_iter().map(|(name, value)| (name.into(), value.into()));
        Self(pairs.collect())
    }
}

/// Omits values, because they may be secret.
impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(name, _)| name)).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn json_round_trip_preserves_headers(pairs: Vec<(String, Vec<u8>)>) {
            let headers = Headers::from_iter(pairs);
            prop_assert_eq!(Headers::from_json(&headers.to_json()).unwrap(), headers);
        }
    }

    #[test]
    fn invalid_json_is_rejected() {
        for invalid in ["", "{}", "[1]", r#"[["a"]]"#, r#"[["a",1]]"#, r#"[["a",[256]]]"#] {
            let error = Headers::from_json(invalid).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Store, "{invalid}");
        }
    }

    #[test]
    fn get_returns_the_first_of_several_values() {
        let headers = Headers::from_iter([("a", "1"), ("A", "2"), ("a", "3")]);
        assert_eq!(
            (headers.len(), headers.get("a"), headers.get("b")),
            (3, Some("1"), None)
        );
    }
}
