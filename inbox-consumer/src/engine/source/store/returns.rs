//! [`Returns`]: collects dequeued messages that go back to the store unstarted, so that one request writes many of them.
//! It does no I/O.

use inbox_core::Update;

use crate::engine::store::MAX_UPDATES;

/// The messages of one shard that are on their way back. Their leases are renewed until the store has confirmed.
#[derive(Default)]
pub(super) struct Returns {
    waiting: Vec<Update>,
    in_flight: usize,
}

impl Returns {
    pub(super) fn push(&mut self, update: Update) {
        self.waiting.push(update);
    }

    /// Returns the next request's updates, unless a request is in flight. Call
    /// [`record_response`](Self::record_response) when the request completes.
    pub(super) fn next(&mut self) -> Option<Vec<Update>> {
        if self.in_flight > 0 || self.waiting.is_empty() {
            return None;
        }
        self.in_flight = self.waiting.len().min(MAX_UPDATES);
        Some(self.waiting.drain(..self.in_flight).collect())
    }

    pub(super) const fn record_response(&mut self) {
        self.in_flight = 0;
    }

    /// Returns the number of messages that have yet to be written back.
    pub(super) fn count(&self) -> usize {
        self.in_flight + self.waiting.len()
    }
}
