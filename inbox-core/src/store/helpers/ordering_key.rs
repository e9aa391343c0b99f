//! The stored form of long ordering keys.

use std::borrow::Cow;

use sha2::{Digest, Sha256};

/// Shortens an ordering key to at most 2,000 bytes, for stores whose indexes cannot hold longer values.
///
/// A key of up to 2,000 bytes is returned unchanged. A longer key becomes its first 100 characters, `#`, and the key's
/// SHA-256 hash in hex. This is part of the stored format.
///
/// ```
/// use inbox_core::stored_ordering_key;
///
/// assert_eq!(stored_ordering_key("customer-17"), "customer-17");
/// assert_eq!(stored_ordering_key(&"x".repeat(3_000)).len(), 165);
/// ```
pub fn stored_ordering_key(key: &str) -> Cow<'_, str> {
    if key.len() <= 2_000 {
        return Cow::Borrowed(key);
    }
    let start: String = key.chars().take(100).collect();
    Cow::Owned(format!("{start}#{:x}", Sha256::digest(key)))
}
