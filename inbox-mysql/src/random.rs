//! Ids that nobody else uses.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, MessageId, Result};

/// Returns a key that no message has.
pub(crate) fn key() -> Result<Key> {
    Ok(Key::new(
        ConsumerGroup::new("inbox check")?,
        MessageId::from_uuid(Uuid::new_v4())?,
    ))
}
