//! [`TombstoneKeys`]: orders tombstones if the routes read their ordering keys from payloads.
//!
//! A tombstone has no payload, so we *assume* that its key is the broker's key. That holds only if the producer uses
//! the same key in both places, so we compare the two keys of every other message. If they have differed in a subject,
//! its tombstones become dead letters, because a deletion that overtakes an update brings the deleted data back.

use std::collections::HashSet;

use inbox_core::{Error, Message, stored_ordering_key};
use parking_lot::Mutex;

use super::selector::Selector;
use crate::panics::{Callback, catch_panic};

/// Bounds the memory if subjects contain ids. Beyond this many subjects with differing keys, all count as differing.
const MAX_SUBJECTS: usize = 1_000;

#[derive(Debug)]
pub(crate) struct TombstoneKeys {
    /// The consumer's own key function, or else the broker's key without its scope.
    assumed_key: Selector<Option<String>>,
    /// Returns whether the routes leave a tombstone's key to `assumed_key`.
    is_assumed: Selector<bool>,
    differing_subjects: Mutex<HashSet<String>>,
}

impl TombstoneKeys {
    pub(crate) fn new(assumed_key: Selector<Option<String>>, is_assumed: Selector<bool>) -> Self {
        Self {
            assumed_key,
            is_assumed,
            differing_subjects: Mutex::default(),
        }
    }

    pub(crate) fn assumed_key(&self, message: &Message) -> Option<String> {
        self.assumed_key.0(message)
    }

    pub(crate) fn has_assumed_key(&self, message: &Message) -> bool {
        is_tombstone(message) && catch_panic(Callback::OrderingKey, || self.is_assumed.0(message)).unwrap_or(false)
    }

    /// Records whether a tombstone for `message` would get `key`, the ordering key that `message` has.
    pub(crate) fn compare(&self, message: &Message, key: &str) {
        if message.key().is_none() || is_tombstone(message) {
            return;
        }
        let assumed = catch_panic(Callback::OrderingKey, || self.assumed_key(message));
        if matches!(assumed, Ok(Some(assumed)) if stored_ordering_key(&assumed) == stored_ordering_key(key)) {
            return;
        }
        let mut subjects = self.differing_subjects.lock();
        if subjects.len() < MAX_SUBJECTS && !subjects.contains(&message.subject) {
            subjects.insert(message.subject.clone());
        }
    }

    pub(crate) fn have_differed(&self, subject: &str) -> bool {
        let subjects = self.differing_subjects.lock();
        subjects.len() == MAX_SUBJECTS || subjects.contains(subject)
    }
}

/// Returns whether the message is a Kafka tombstone (a deletion, which has no payload). The tombstone header alone is
/// not enough, because it may have been copied from another message.
pub(crate) fn is_tombstone(message: &Message) -> bool {
    message.payload.is_empty() && message.is_tombstone()
}

pub(crate) fn unknown_key_error() -> Error {
    Error::poison(
        "the ordering key of this tombstone is unknown, because the key function needs a payload and Kafka's key \
         cannot replace its result; order by Kafka's key, or derive the same key from it in `Consumer::in_order_of`. \
         Retry this deletion after the earlier messages with its Kafka key have finished, unless a later one has run",
    )
}
