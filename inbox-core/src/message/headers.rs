//! [`Headers`], the headers of a message.

use std::borrow::Cow;
use std::fmt;

use base64::display::Base64Display;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::error::{Error, ErrorKind, Result};

/// How many bytes of binary values a message stores as JSON arrays. An array takes up to four characters per byte, and
/// a database makes several copies of it. Base64 is shorter, but version 0.1 cannot read it, so we use it only above
/// what brokers accept by default (1 MiB), plus the original of a repaired payload (4 MiB).
const MAX_BYTES_IN_ARRAYS: usize = 5 * 1024 * 1024;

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
pub struct Headers(
    /// Alternating names and values in one buffer, each prefixed with its length. Allocating them separately would
    /// account for most of a message's allocations.
    Vec<u8>,
);

impl Headers {
    /// Creates an empty list of headers.
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Appends a header.
    pub fn push(&mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) {
        self.append(&name.into(), &value.into());
    }

    /// Appends a header like [`push`](Self::push), but borrows the name and value to avoid intermediate allocations.
    pub fn append(&mut self, name: &str, value: &[u8]) {
        if self.is_empty() {
            // Reserve room for an id header and a key header, so that most messages need only one allocation.
            self.0.reserve(112);
        }
        for field in [name.as_bytes(), value] {
            self.0.extend_from_slice(&field.len().to_ne_bytes());
            self.0.extend_from_slice(field);
        }
    }

    /// Removes all values of a header. The name is not case-sensitive.
    pub fn remove(&mut self, name: &str) {
        let stays = |(other, _): &(&str, &[u8])| !other.eq_ignore_ascii_case(name);
        if !self.iter().all(|header| stays(&header)) {
            *self = self.iter().filter(stays).collect();
        }
    }

    /// Returns the first value of a header that is valid UTF-8. The name is case-sensitive.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.values(name).find_map(|value| std::str::from_utf8(value).ok())
    }

    /// Returns the first value of a header as raw bytes. The name is case-sensitive.
    pub fn get_bytes(&self, name: &str) -> Option<&[u8]> {
        self.values(name).next()
    }

    /// Returns all headers, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.pairs()
            .map_while(|(name, value)| Some((std::str::from_utf8(name).ok()?, value)))
    }

    /// Compares names as bytes, so that a lookup does not validate each of them as UTF-8.
    fn values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.pairs()
            .filter_map(move |(other, value)| (other == name.as_bytes()).then_some(value))
    }

    fn pairs(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut fields = self.fields();
        std::iter::from_fn(move || Some((fields.next()?, fields.next()?)))
    }

    fn fields(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.0.as_slice();
        std::iter::from_fn(move || {
            let (length, fields) = rest.split_first_chunk()?;
            let field;
            (field, rest) = fields.split_at(usize::from_ne_bytes(*length));
            Some(field)
        })
    }

    /// Returns the number of headers.
    pub fn len(&self) -> usize {
        self.fields().count() / 2
    }

    /// Returns the number of bytes in the names and values.
    pub(crate) fn size(&self) -> usize {
        self.fields().map(<[u8]>::len).sum()
    }

    /// Returns `true` if there are no headers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Serializes the headers as JSON for storage: `[["Nats-Msg-Id","order-17"],...]`. Values that are not valid UTF-8
    /// become arrays of bytes or, if they exceed 5 MiB together, objects such as `{"base64":"/w=="}`.
    pub fn to_json(&self) -> String {
        let values = self.iter().map(|(_, value)| value);
        let binary = values.filter(|value| std::str::from_utf8(value).is_err());
        let fits_arrays = binary.map(<[u8]>::len).sum::<usize>() <= MAX_BYTES_IN_ARRAYS;
        let stored = |value| match std::str::from_utf8(value) {
            Ok(text) => StoredValue::Text(text),
            Err(_) if fits_arrays => StoredValue::Bytes(value),
            Err(_) => StoredValue::Encoded { base64: value },
        };
        let pairs: Vec<_> = self.iter().map(|(name, value)| (name, stored(value))).collect();
        // Reserve enough for Base64, because growing the buffer would copy a large value.
        let mut json = Vec::with_capacity(self.0.len() / 3 * 4 + 2);
        let written = serde_json::to_writer(&mut json, &pairs).ok();
        (written.and_then(|()| String::from_utf8(json).ok())).unwrap_or_else(|| unreachable!("all its keys are text"))
    }

    /// Parses the output of [`to_json`](Self::to_json).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Store`] if `json` has a different format.
    pub fn from_json(json: &str) -> Result<Self> {
        let read = |json| -> Option<Self> {
            let pairs: Vec<(String, &RawValue)> = serde_json::from_str(json).ok()?;
            let pairs = (pairs.into_iter()).map(|(name, value)| Some((name, read_value(value.get())?)));
            let pairs: Vec<(String, Vec<u8>)> = pairs.collect::<Option<_>>()?;
            let bytes = (pairs.iter()).map(|(name, value)| 2 * size_of::<usize>() + name.len() + value.len());
            let mut headers = Self(Vec::with_capacity(bytes.sum()));
            for (name, value) in pairs {
                headers.append(&name, &value);
            }
            Some(headers)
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

/// A header value in the stored JSON. Not `serde_json::Value`, which takes up to 72 bytes for each element of an array.
#[derive(Serialize)]
#[serde(untagged)]
enum StoredValue<'h> {
    Text(&'h str),
    Bytes(&'h [u8]),
    Encoded {
        #[serde(serialize_with = "write_base64")]
        base64: &'h [u8],
    },
}

fn write_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&Base64Display::new(bytes, &BASE64_STANDARD))
}

#[derive(Deserialize)]
struct Encoded<'j> {
    #[serde(borrow)]
    base64: Cow<'j, str>,
}

/// Parses a [`StoredValue`]. A derived `Deserialize` would buffer each element of an array.
fn read_value(json: &str) -> Option<Vec<u8>> {
    match json.as_bytes().first()? {
        b'"' => serde_json::from_str(json).ok().map(String::into_bytes),
        b'{' => {
            let Encoded { base64 } = serde_json::from_str(json).ok()?;
            BASE64_STANDARD.decode(base64.as_bytes()).ok()
        }
        _ => serde_json::from_str(json).ok(),
    }
}

impl<N: Into<String>, V: Into<Vec<u8>>> FromIterator<(N, V)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        let mut headers = Self::new();
        for (name, value) in pairs {
            headers.push(name, value);
        }
        headers
    }
}

/// Omits values, because they may be secret.
impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|(name, _)| name)).finish()
    }
}

/// The W3C Trace Context header that identifies a message's trace: <https://www.w3.org/TR/trace-context/>.
pub(crate) const TRACEPARENT: &str = "traceparent";
pub(crate) const TRACESTATE: &str = "tracestate";

pub(crate) fn is_trace_header(name: &str) -> bool {
    name.eq_ignore_ascii_case(TRACEPARENT) || name.eq_ignore_ascii_case(TRACESTATE)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(16) })]

        #[test]
        fn json_round_trip_preserves_headers(pairs: Vec<(String, Vec<u8>)>) {
            let headers = Headers::from_iter(pairs.clone());
            prop_assert!(headers.iter().eq(pairs.iter().map(|(name, value)| (&name[..], &value[..]))));
            prop_assert_eq!(headers.size(), pairs.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>());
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
