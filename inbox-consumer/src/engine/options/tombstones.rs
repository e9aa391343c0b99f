//! [`TombstoneKeys`]: orders tombstones if the routes read their ordering keys from payloads.
//!
//! A tombstone has no payload, so we *assume* that its key is the broker's key. That holds only if the producer uses
//! the same key in both places, so we compare the two keys of every other message. If they have differed in a subject,
//! its tombstones become dead letters, because a deletion that overtakes an update brings the deleted data back.
//!
//! A subject may also have messages that reach a route without a key function. They get the broker's key without its
//! scope too, instead of the default `SUBJECT/KEY`, so that a tombstone waits for both kinds of messages.

use std::collections::HashSet;

use inbox_core::{Error, Message, stored_ordering_key};
use parking_lot::Mutex;

use super::selector::Selector;
use crate::broker::KeyScope;
use crate::panics::{Callback, catch_panic};

/// Bounds the memory if subjects contain ids. Beyond this many subjects with differing keys, all count as differing.
pub(super) const MAX_SUBJECTS: usize = 1_000;

/// Bounds the memory. Beyond this many outdated keys, a further one makes its whole subject count as differing.
const MAX_OUTDATED_KEYS: usize = 10_000;

#[derive(Debug)]
pub(crate) struct TombstoneKeys {
    /// The consumer's own key function, or else the broker's key without its scope.
    assumed_key: Selector<Option<String>>,
    /// Returns whether the routes leave a tombstone's key to `assumed_key`.
    is_assumed: Selector<bool>,
    /// Set if the consumer's key is the broker's default, and that default differs from `assumed_key`.
    scope: Option<KeyScope>,
    differing_subjects: Mutex<HashSet<String>>,
    /// The default keys of messages that were stored before a deployment changed their subject's keys.
    outdated_keys: Mutex<HashSet<String>>,
}

impl TombstoneKeys {
    pub(crate) fn new(
        assumed_key: Selector<Option<String>>,
        is_assumed: Selector<bool>,
        scope: Option<KeyScope>,
    ) -> Self {
        Self {
            assumed_key,
            is_assumed,
            scope: scope.filter(|scope| *scope == KeyScope::Subject),
            differing_subjects: Mutex::default(),
            outdated_keys: Mutex::default(),
        }
    }

    /// Returns the key that `message` would get if it were a tombstone.
    pub(crate) fn key_of(&self, message: &Message) -> Option<String> {
        self.assumed_key.0(message)
    }

    /// Returns whether [`key_of`](Self::key_of) gave a tombstone no key, or one that other messages contradict.
    pub(crate) fn is_wrong(&self, tombstone: &Message, key: Option<&str>) -> bool {
        let is_outdated = |default: String| self.outdated_keys.lock().contains(&default);
        key.is_none() || self.have_differed(&tombstone.subject) || self.default_key(tombstone).is_some_and(is_outdated)
    }

    pub(crate) fn has_assumed_key(&self, message: &Message) -> bool {
        is_tombstone(message) && catch_panic(Callback::OrderingKey, || self.is_assumed.0(message)).unwrap_or(false)
    }

    /// Records whether a tombstone for `message` would get `key`, which a route has read from `message`.
    pub(crate) fn compare(&self, message: &Message, key: &str) {
        if message.key().is_none() || is_tombstone(message) {
            return;
        }
        let assumed = catch_panic(Callback::OrderingKey, || self.assumed_key.0(message));
        if !matches!(assumed, Ok(Some(assumed)) if stored_ordering_key(&assumed) == stored_ordering_key(key)) {
            self.record_difference(&message.subject);
        }
    }

    /// Records a message that was stored under `key`. A default key says nothing about the subject's payloads, because
    /// no route has read it. But if `current_key` now gives the message another key, its tombstone would overtake it.
    pub(crate) fn compare_stored(&self, message: &Message, key: &str, current_key: &Selector<Option<String>>) {
        let is_key = |other: &str| stored_ordering_key(other) == stored_ordering_key(key);
        let Some(default) = self.default_key(message).filter(|default| is_key(default)) else {
            return self.compare(message, key);
        };
        let current = catch_panic(Callback::OrderingKey, || current_key.0(message));
        if current.is_ok_and(|current| !current.as_deref().is_some_and(is_key)) {
            let mut outdated = self.outdated_keys.lock();
            if outdated.len() < MAX_OUTDATED_KEYS {
                outdated.insert(default);
            } else {
                self.record_difference(&message.subject);
            }
        }
    }

    fn default_key(&self, message: &Message) -> Option<String> {
        self.scope?.ordering_key(message)
    }

    fn record_difference(&self, subject: &str) {
        let mut subjects = self.differing_subjects.lock();
        if subjects.len() < MAX_SUBJECTS && !subjects.contains(subject) {
            subjects.insert(subject.into());
        }
    }

    fn have_differed(&self, subject: &str) -> bool {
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
