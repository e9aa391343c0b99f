//! Ids that sort by a number. All of this is part of the stored format.

use uuid::Uuid;

use super::MessageId;
#[cfg(doc)]
use crate::ErrorKind;
use crate::error::Result;

/// A number from here on loses its last [`DROPPED_BITS`] in the prefix, which then has this bit.
const LARGE: u64 = 1 << 47;
const DROPPED_BITS: u32 = 17;

const BITS_AFTER_PREFIX: u32 = 80;
const BITS_AFTER_VERSION: u32 = 76;

const ULID_DIGITS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
const ULID_LENGTH: usize = 26;

impl MessageId {
    /// Creates an id that sorts by `number`: a time in milliseconds since 1970, or any other number that grows. New
    /// records then lie side by side in the index, so a large table stays fast.
    ///
    /// **The number must be the same in every copy of the message**, so take it from `text`, and never from a clock.
    /// The result differs from that of [`new`](Self::new), so a message with such a record would be processed again. In
    /// a consumer, use `IdSource::ordered` instead, which guards against both mistakes.
    ///
    /// The id is a UUIDv8 with the layout of a UUIDv7. Its first 48 bits are the number. From 2⁴⁷ on, they are 2⁴⁷ plus
    /// the number without its last 17 bits. Its 74 free bits are those of a UUIDv5, whose namespace is
    /// `MessageId::new(text)`, and whose name is the number in decimal.
    ///
    /// ```
    /// use inbox_core::MessageId;
    ///
    /// assert!(MessageId::ordered(17, "order-17")? < MessageId::ordered(18, "order-18")?);
    /// # Ok::<_, inbox_core::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `text` is blank or the nil UUID.
    pub fn ordered(number: u64, text: impl AsRef<str>) -> Result<Self> {
        Ok(with_number(Self::new(text)?, number))
    }
}

/// Returns the [ordered](MessageId::ordered) id of the message that would otherwise have `id`.
pub fn with_number(id: MessageId, number: u64) -> MessageId {
    let prefix = if number < LARGE {
        number
    } else {
        LARGE | number >> DROPPED_BITS
    };
    let hash = Uuid::new_v5(&id.as_uuid(), number.to_string().as_bytes());
    // This includes the two bits of the variant.
    let rest = hash.as_u128() % (1 << BITS_AFTER_VERSION);
    let uuid = Uuid::from_u128(u128::from(prefix) << BITS_AFTER_PREFIX | 8 << BITS_AFTER_VERSION | rest);
    MessageId::from_uuid(uuid).unwrap_or_else(|_| unreachable!("its version is not zero"))
}

/// Returns the time of a UUIDv7, or what the prefix of an ordered id keeps of its number.
pub fn number_of(id: MessageId) -> Option<u64> {
    let prefix = prefix_of(id.as_uuid().as_u128());
    match id.as_uuid().get_version_num() {
        8 if prefix >= LARGE => Some((prefix - LARGE) << DROPPED_BITS),
        7 | 8 => Some(prefix),
        _ => None,
    }
}

/// Returns the decimal number, or the time of the ULID, that is the last word of a producer's id. A UUID has none.
pub fn number_in(text: &str) -> Option<u64> {
    let is_uuid = text.len() == 36 && Uuid::try_parse(text).is_ok();
    if is_uuid {
        return None;
    }
    let word = text.rsplit(|c: char| !c.is_ascii_alphanumeric()).next()?;
    word.parse().ok().or_else(|| ulid(word).map(prefix_of))
}

fn ulid(word: &str) -> Option<u128> {
    if word.len() != ULID_LENGTH {
        return None;
    }
    word.bytes().try_fold(0_u128, |value, byte| {
        let digit = ULID_DIGITS.binary_search(&byte.to_ascii_uppercase()).ok()?;
        Some(value.checked_mul(32)? + digit as u128)
    })
}

const fn prefix_of(bits: u128) -> u64 {
    (bits >> BITS_AFTER_PREFIX) as u64
}
