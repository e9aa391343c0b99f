//! Ids that nobody else uses.

use std::hash::{BuildHasher, RandomState};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, MessageId, Result};

pub(crate) fn uuid() -> Uuid {
    // Each `RandomState` has other random keys.
    let random = || RandomState::new().hash_one(());
    Uuid::from_u64_pair(random(), random())
}

/// Returns a key that no message has.
pub(crate) fn key() -> Result<Key> {
    Ok(Key::new(
        ConsumerGroup::new("inbox check")?,
        MessageId::from_uuid(uuid())?,
    ))
}
