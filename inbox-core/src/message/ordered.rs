//! Ordered ids, which sort by a number such as a timestamp. Their bit layout is part of the stored format and must not
//! change.

use uuid::Uuid;

use super::MessageId;
#[cfg(doc)]
use crate::ErrorKind;
use crate::error::Result;

/// The smallest number that an ordered id cannot hold exactly.
///
/// An ordered id starts with a 48-bit prefix, which holds the number that the id sorts by. A number of `LARGE` or more
/// is shifted right by [`DROPPED_BITS`] to fit. `LARGE` is also the prefix's top bit, which we set to mark the shift.
const LARGE: u64 = 1 << 47;
const DROPPED_BITS: u32 = 17;

const BITS_AFTER_PREFIX: u32 = 80;
const BITS_AFTER_VERSION: u32 = 76;

const ULID_DIGITS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
const ULID_LENGTH: usize = 26;

impl MessageId {
    /// Creates an id that sorts by `number`: a Unix timestamp in milliseconds, or any other increasing number. New
    /// records are then adjacent in the index, which keeps large tables fast.
    ///
    /// To avoid processing a message twice:
    ///
    /// - **The number must be the same in every delivery of the message.** Derive it from `text`, never from a clock.
    /// - Do not simply switch existing code from [`new`](Self::new) to `ordered`. The two return different ids for the
    ///   same text, so a message that was recorded before the switch would look new.
    ///
    /// In a consumer, use `IdSource::ordered` instead, which guards against both mistakes.
    ///
    /// The id is a UUIDv8 with the layout of a UUIDv7:
    ///
    /// - The first 48 bits are the number. For numbers of 2⁴⁷ and above, they are `(1 << 47) + (number >> 17)`.
    /// - The 74 free bits come from a UUIDv5. Its namespace is `MessageId::new(text)`, and its name is the number in
    ///   decimal.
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

/// Converts a plain message id to the [ordered](MessageId::ordered) id that sorts by `number`.
pub fn with_number(id: MessageId, number: u64) -> MessageId {
    let prefix = if number < LARGE {
        number
    } else {
        LARGE | number >> DROPPED_BITS
    };
    let hash = Uuid::new_v5(&id.as_uuid(), number.to_string().as_bytes());
    // The id consists of the 48-bit prefix, 4 bits for the UUID version (8), and the hash's low 76 bits. The hash is
    // itself a UUID, so those 76 bits already contain valid UUID variant bits.
    let rest = hash.as_u128() % (1 << BITS_AFTER_VERSION);
    let uuid = Uuid::from_u128(u128::from(prefix) << BITS_AFTER_PREFIX | 8 << BITS_AFTER_VERSION | rest);
    MessageId::from_uuid(uuid).unwrap_or_else(|_| unreachable!("its version is not zero"))
}

/// Returns the number at the start of an id: a UUIDv7's timestamp, or the number that was passed to
/// [`MessageId::ordered`]. An id has no room for the low 17 bits of a number of 2⁴⁷ or more, so those bits come back as
/// zeros.
pub fn number_of(id: MessageId) -> Option<u64> {
    let prefix = prefix_of(id.as_uuid().as_u128());
    match id.as_uuid().get_version_num() {
        8 if prefix >= LARGE => Some((prefix - LARGE) << DROPPED_BITS),
        7 | 8 => Some(prefix),
        _ => None,
    }
}

/// Extracts the sort number from the last word of a producer's id: either a decimal number, as in `order-17`, or a
/// ULID's timestamp. Returns `None` for a UUID.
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
