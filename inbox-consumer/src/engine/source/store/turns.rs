//! [`Turns`]: keeps a few ordering keys from having all workers for ever.
//!
//! A consumer with steps takes only what it can start, and a store may hand out its oldest messages first. So the scheduler would
//! never see another key. Instead, a key goes behind the others in the store now and then: its next message is released.

use std::collections::HashMap;

/// A release costs two requests, and so a few percent of this many messages.
const IN_A_ROW: u32 = 32;

/// If more keys come by, they already take turns.
const KEYS_PER_WORKER: usize = 4;

pub(super) struct Turns {
    of_keys: HashMap<String, u32>,
    most_keys: usize,
}

impl Turns {
    pub(super) fn new(workers: usize) -> Self {
        Self {
            of_keys: HashMap::new(),
            most_keys: workers.saturating_mul(KEYS_PER_WORKER),
        }
    }

    /// Counts a message of a take that may have left others behind. Returns whether its key has to give way.
    pub(super) fn is_over(&mut self, key: Option<&str>) -> bool {
        let Some(key) = key.filter(|_| self.of_keys.len() <= self.most_keys) else {
            self.of_keys.clear();
            return false;
        };
        let turns = self.of_keys.entry(key.into()).or_default();
        *turns = (*turns + 1) % IN_A_ROW;
        *turns == 0
    }
}
