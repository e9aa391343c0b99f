//! What the table must contain after the steps so far.

use inbox_core::{Lease, MessageId};

pub(super) const KEYS: [&str; 3] = ["key a", "key b", "key c"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// It is waiting, or its lease has expired.
    Due,
    Delayed,
    Held(Lease),
    Dead,
    Blocking,
    Discarded,
    /// It is processed, or its enqueue was rolled back.
    Gone,
}

/// What an open transaction does to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Open {
    Enqueues(usize),
    Settles(usize),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Row {
    pub(super) id: MessageId,
    pub(super) key: &'static str,
    pub(super) state: State,
    pub(super) open: Option<Open>,
}

impl Row {
    fn is_queued(&self, key: &str) -> bool {
        self.key == key && !matches!(self.state, State::Dead | State::Discarded | State::Gone)
    }
}

/// The messages in the order in which they were enqueued. The log calls them by their places.
#[derive(Debug, Clone, Default)]
pub(super) struct Model(pub(super) Vec<Row>);

impl Model {
    pub(super) fn places(&self, is_wanted: impl Fn(&Row) -> bool) -> Vec<usize> {
        (0..self.0.len()).filter(|&place| is_wanted(&self.0[place])).collect()
    }

    /// Returns the number of messages in the queue of a key, also those that are not committed.
    pub(super) fn length(&self, key: &str) -> usize {
        self.places(|row| row.is_queued(key)).len()
    }

    /// Returns the committed messages that are due at the front of a key's queue, unless the key has a holder.
    pub(super) fn available(&self, key: &str) -> Vec<usize> {
        let queue = self.places(|row| row.is_queued(key) && !matches!(row.open, Some(Open::Enqueues(_))));
        let is_held = |&place: &usize| matches!(self.0[place].state, State::Held(_)) || self.0[place].open.is_some();
        if queue.iter().any(is_held) {
            return Vec::new();
        }
        let is_due = |&place: &usize| self.0[place].state == State::Due;
        queue.into_iter().take_while(is_due).collect()
    }

    /// Returns the places and leases of the messages of a key whose holder has not begun to settle them.
    pub(super) fn held(&self, key: &str) -> (Vec<usize>, Vec<Lease>) {
        let lease = |(place, row): (usize, &Row)| match row.state {
            State::Held(lease) if row.key == key && row.open.is_none() => Some((place, lease)),
            _ => None,
        };
        self.0.iter().enumerate().filter_map(lease).unzip()
    }

    pub(super) fn set(&mut self, places: &[usize], state: State) {
        for &place in places {
            self.0[place].state = state;
        }
    }

    pub(super) fn end(&mut self, transaction: usize, commits: bool) {
        for row in &mut self.0 {
            let is_gone = match row.open {
                Some(Open::Enqueues(number)) if number == transaction => !commits,
                Some(Open::Settles(number)) if number == transaction => commits,
                _ => continue,
            };
            row.open = None;
            if is_gone {
                row.state = State::Gone;
            }
        }
    }

    /// Describes the messages of a key.
    pub(super) fn describe(&self, key: &str) -> String {
        let places = self.places(|row| row.key == key && row.state != State::Gone);
        let row = |&place: &usize| format!("\n  {place}: {:?}", self.0[place]);
        places.iter().map(row).collect()
    }
}
