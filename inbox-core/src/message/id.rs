//! [`MessageId`].

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use uuid::{Builder, Uuid};

use super::{Delivery, Fingerprint};
use crate::error::{Error, ErrorKind, Quoted, Result};

/// Identifies a message. An id is a UUID, and is the same in every delivery of the message.
///
/// | created by | from | resulting id |
/// | --- | --- | --- |
/// | [`from_uuid`](Self::from_uuid) | a UUID | that UUID |
/// | [`new`](Self::new), `parse` | the text of a hyphenated UUID, in upper or lower case | that UUID |
/// | [`new`](Self::new), `parse` | any other text | a UUIDv5 (RFC 9562, section 5.5) of the text in [`NAMESPACE`](Self::NAMESPACE) |
/// | [`from_bytes`](Self::from_bytes) | bytes | the same as for text with these bytes |
/// | [`from_parts`](Self::from_parts) | several strings or byte strings | a UUIDv5 of all parts in [`PARTS_NAMESPACE`](Self::PARTS_NAMESPACE) |
/// | [`ordered`](Self::ordered) | a timestamp or increasing number, and a string | a UUIDv8 that sorts by that number |
///
/// Text is compared exactly: `"A"` and `"a"` are different messages, and so are `"x"` and `"x "`. Text can have any
/// length.
///
/// **Missing ids are errors.** An id counts as missing if it is blank, consists of NUL bytes, or is the nil UUID in any
/// format. If we accepted these, every message from a producer that does not set ids would get the same id, and all but
/// the first would be skipped as duplicates.
///
/// ```
/// use inbox_core::MessageId;
///
/// let uuid = MessageId::new("e519b160-7c2d-400e-b105-586b05b70328")?;
/// assert_eq!(uuid.to_string(), "e519b160-7c2d-400e-b105-586b05b70328");
///
/// let kafka = MessageId::from_parts(["orders", "3", "1042"])?; // topic, partition, offset
/// assert_ne!(kafka, MessageId::new("orders31042")?);
///
/// assert!(MessageId::new("").is_err());
/// assert!(MessageId::new("00000000-0000-0000-0000-000000000000").is_err());
/// # Ok::<_, inbox_core::Error>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(Uuid);

impl MessageId {
    /// The UUIDv5 namespace for ids created from a single string or byte string.
    ///
    /// Applications in other languages can compute the same id with `uuid5(NAMESPACE, text)`. The namespace itself is
    /// the UUIDv5 of `urn:inbox-pattern:message-id` in the URL namespace of RFC 9562.
    pub const NAMESPACE: Uuid = Uuid::from_u128(0x8790_4c99_a651_5c30_9eef_3313_5db3_2528);

    /// The UUIDv5 namespace of ids that are created from several parts. It is the UUIDv5 of
    /// `urn:inbox-pattern:message-id:parts` in the URL namespace.
    ///
    /// The hash input is the concatenation of all parts, each prefixed with its length in bytes as a 64-bit big-endian
    /// integer.
    pub const PARTS_NAMESPACE: Uuid = Uuid::from_u128(0x7d49_bede_15d7_5495_99fd_e508_23e2_0364);

    /// The largest id.
    pub(crate) const MAX: Self = Self(Uuid::max());

    /// Creates a random id that cannot collide with a real message, for example for a health check's test claim.
    pub(crate) fn random() -> Self {
        Self(Uuid::new_v4())
    }

    /// Creates a UUIDv7. Unlike [`random`](Self::random) ids, these sort by time, which keeps large tables fast.
    pub(crate) fn generate() -> Self {
        let millis = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        // Bytes 6 and 8 of a UUIDv4 hold its version and variant, so they are not fully random.
        let source = Uuid::new_v4().into_bytes();
        let random = [0, 1, 2, 3, 4, 5, 10, 11, 12, 13].map(|index| source[index]);
        Self(Builder::from_unix_timestamp_millis(millis.try_into().unwrap_or_default(), &random).into_uuid())
    }

    /// Creates an id from text: the UUID itself if `text` is a hyphenated UUID, otherwise the UUIDv5 of `text`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `text` is blank or the nil UUID.
    pub fn new(text: impl AsRef<str>) -> Result<Self> {
        let text = text.as_ref();
        if text.chars().all(|c| c.is_whitespace() || c == '\0') {
            return Err(missing(format_args!("the text is {}", Quoted(text))));
        }
        Self::from_name(text.as_bytes())
    }

    /// Creates an id from bytes. For valid UTF-8, the result is the same as passing the text to [`new`](Self::new).
    ///
    /// If you have the 16 bytes of a UUID, use [`from_uuid`](Self::from_uuid) with [`Uuid::from_bytes`] instead.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `bytes` are blank or the text of the nil UUID.
    pub fn from_bytes(bytes: impl AsRef<[u8]>) -> Result<Self> {
        let bytes = bytes.as_ref();
        match std::str::from_utf8(bytes) {
            Ok(text) => Self::new(text),
            Err(_) => Self::from_name(bytes),
        }
    }

    /// Creates an id from a UUID.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `uuid` is the nil UUID.
    pub fn from_uuid(uuid: Uuid) -> Result<Self> {
        if uuid.is_nil() {
            return Err(missing(format_args!("the UUID is nil")));
        }
        Ok(Self(uuid))
    }

    /// Creates an id from several parts, such as a Kafka topic, partition and offset, or the source and id of a
    /// CloudEvent.
    ///
    /// The parts `["a", "bc"]`, `["ab", "c"]` and `["abc"]` result in three different ids. None of them equals an id
    /// from [`new`](Self::new).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if there are no parts, or if one of them is blank.
    pub fn from_parts<P: AsRef<[u8]>>(parts: impl IntoIterator<Item = P>) -> Result<Self> {
        let mut name = Vec::new();
        for (index, part) in parts.into_iter().enumerate() {
            let part = part.as_ref();
            // Unlike in `new`, NUL bytes are not blank here, because a part may be a binary number.
            let blank = std::str::from_utf8(part).is_ok_and(|text| text.chars().all(char::is_whitespace));
            if blank {
                return Err(missing(format_args!("part {} is blank", index + 1)));
            }
            name.extend_from_slice(&(part.len() as u64).to_be_bytes());
            name.extend_from_slice(part);
        }
        if name.is_empty() {
            return Err(missing(format_args!("there are no parts")));
        }
        Ok(Self(Uuid::new_v5(&Self::PARTS_NAMESPACE, &name)))
    }

    fn from_name(name: &[u8]) -> Result<Self> {
        // Only a hyphenated UUID, which is 36 bytes long, becomes the id unchanged. A UUID in another notation (braced,
        // URN, or without hyphens) is hashed like any other text. The nil UUID goes to `from_uuid` in any notation, so
        // that it is rejected.
        if let Ok(uuid) = Uuid::try_parse_ascii(name) {
            if name.len() == 36 || uuid.is_nil() {
                return Self::from_uuid(uuid);
            }
        }
        Ok(Self(Uuid::new_v5(&Self::NAMESPACE, name)))
    }

    /// Returns the id's 16 bytes in network byte order.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        self.0.as_bytes()
    }

    /// Returns the id as a UUID.
    pub const fn as_uuid(&self) -> Uuid {
        self.0
    }

    /// Returns a [`Delivery`] with this id and a fingerprint of `payload`, which detects producers that reuse an id for
    /// different messages. See [`Fingerprint`].
    pub fn with_payload(self, payload: impl AsRef<[u8]>) -> Delivery {
        Delivery::new(self).with_fingerprint(Fingerprint::of(payload))
    }
}

fn missing(why: fmt::Arguments<'_>) -> Error {
    Error::new(
        ErrorKind::InvalidInput,
        format!(
            "missing message id: {why}; send each message with an id and each request with an idempotency key, or \
             create the id from other fields"
        ),
    )
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.0.as_hyphenated(), f)
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MessageId({self})")
    }
}

impl FromStr for MessageId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::new(text)
    }
}

impl TryFrom<&str> for MessageId {
    type Error = Error;

    fn try_from(text: &str) -> Result<Self> {
        Self::new(text)
    }
}

impl TryFrom<Uuid> for MessageId {
    type Error = Error;

    fn try_from(uuid: Uuid) -> Result<Self> {
        Self::from_uuid(uuid)
    }
}

impl From<MessageId> for Uuid {
    fn from(id: MessageId) -> Self {
        id.0
    }
}
