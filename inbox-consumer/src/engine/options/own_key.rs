//! [`OwnKey`]: detects that the function of `Consumer::in_order_of` gives a tombstone a placeholder such as "null".
//!
//! The key alone does not show that, because the function may return a constant on purpose. We therefore keep samples
//! of other messages, turned into tombstones. If a sample has thereby lost its own key, the function needs the payload.

use std::collections::HashMap;

use inbox_core::Message;
use parking_lot::Mutex;

use super::selector::Selector;
use super::tombstones::{MAX_SUBJECTS, is_tombstone};
use crate::panics::{Callback, catch_panic};

/// Of two different keys, at least one is not the placeholder.
const SAMPLES_PER_SUBJECT: usize = 2;

#[derive(Debug)]
pub(crate) struct OwnKey {
    read: Selector<String>,
    samples: Mutex<HashMap<String, Vec<Sample>>>,
}

#[derive(Debug, Clone)]
struct Sample {
    /// The message's key while it had its payload.
    key: String,
    tombstone: Message,
}

impl OwnKey {
    pub(crate) fn new(read: Selector<String>) -> Self {
        Self {
            read,
            samples: Mutex::default(),
        }
    }

    /// Calls the application's function, and keeps the message as a sample if its subject needs one.
    pub(crate) fn read(&self, message: &Message) -> String {
        let key = self.read.0(message);
        if message.key().is_some() && !is_tombstone(message) {
            self.sample(message, &key);
        }
        key
    }

    fn sample(&self, message: &Message, key: &str) {
        let mut subjects = self.samples.lock();
        let is_wanted = subjects
            .get(&message.subject)
            .map_or(subjects.len() < MAX_SUBJECTS, |samples| {
                samples.len() < SAMPLES_PER_SUBJECT && samples.iter().all(|sample| sample.key != key)
            });
        if is_wanted {
            let mut tombstone = message.clone();
            tombstone.payload = Vec::new();
            tombstone.headers.remove(Message::TOMBSTONE_HEADER);
            tombstone.headers.push(Message::TOMBSTONE_HEADER, "true");
            let samples = subjects.entry(message.subject.clone()).or_default();
            samples.push(Sample {
                key: key.into(),
                tombstone,
            });
        }
    }

    /// Returns whether a message with another key would get `key` if it were a tombstone.
    ///
    /// Call this only after a tombstone has arrived. Other applications may not expect one in their function.
    pub(crate) fn is_placeholder(&self, subject: &str, key: &str) -> bool {
        let samples = self.samples.lock().get(subject).cloned().unwrap_or_default();
        samples.iter().filter(|sample| sample.key != key).any(|sample| {
            catch_panic(Callback::OrderingKey, || self.read.0(&sample.tombstone)).is_ok_and(|read| read == key)
        })
    }
}
