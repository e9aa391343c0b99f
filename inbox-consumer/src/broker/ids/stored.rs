//! Derives a new id for a message that was stored without one. The application may have added a fallback id source
//! since then.

use std::time::Duration;

use inbox_core::Message;

use super::IdSource;
use crate::broker::Fetched;

/// The most by which a store may round down a message's timestamp.
const TIMESTAMP_ROUNDING: Duration = Duration::from_nanos(999_999);

impl IdSource {
    /// Runs the current id source on a stored message, as if the broker had just delivered it.
    ///
    /// Returns `None` in three cases:
    ///
    /// - The source finds no usable id.
    /// - The source finds the id that the message is already stored under.
    /// - The id depends on the sub-millisecond part of the message's timestamp. The store may have rounded that part
    ///   away, so a real delivery could get a different id.
    pub(crate) fn reidentify(&self, stored: &Message) -> Option<Fetched<()>> {
        let current = self.identify(as_delivered(stored), ());
        let has_same_id = current.message.id == stored.id || current.aliases.alternate_id == Some(stored.id);
        if current.invalid.is_some() || has_same_id {
            return None;
        }
        let mut unrounded = as_delivered(stored);
        unrounded.published_at = stored
            .published_at
            .and_then(|time| time.checked_add(TIMESTAMP_ROUNDING));
        let needs_exact_time = self.identify(unrounded, ()).message.id != current.message.id;
        (!needs_exact_time).then_some(current)
    }
}

fn as_delivered(stored: &Message) -> Message {
    let mut message = IdSource::unidentified(stored.payload.clone());
    message.subject.clone_from(&stored.subject);
    message.headers.clone_from(&stored.headers);
    message.origin.clone_from(&stored.origin);
    message.published_at = stored.published_at;
    message
}
