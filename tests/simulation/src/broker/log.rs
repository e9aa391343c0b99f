//! The messages of a partition.

use std::fmt;
use std::time::SystemTime;

use inbox_core::{Message, MessageId};

/// Where a program reads the ids. The truth knows each message by its first id, so that the other one cannot hide a
/// repetition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ids {
    First,
    Second,
}

impl Ids {
    pub const fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }
}

/// One publication of a message. A second copy has the same `order`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// Unique, and ascending in each partition.
    pub serial: usize,
    pub order: usize,
    pub partition: usize,
    pub position: u64,
    pub published_at: SystemTime,
    /// Whether consumers see that time.
    pub shows_time: bool,
    pub subject: &'static str,
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "m{} at {}/{}", self.order, self.partition, self.position)
    }
}

impl Entry {
    pub fn id(&self) -> MessageId {
        self.id_with(Ids::First)
    }

    pub fn id_with(&self, ids: Ids) -> MessageId {
        MessageId::new(self.original_id(ids)).unwrap()
    }

    fn original_id(&self, ids: Ids) -> String {
        match ids {
            Ids::First => format!("m{}", self.order),
            Ids::Second => format!("event-{}", self.order),
        }
    }

    pub fn is_selected_by(&self, filter: &str) -> bool {
        filter.is_empty() || filter == self.subject
    }

    pub fn message(&self, ids: Ids) -> Message {
        // Copies of an order have the same payload, so that consumers take them for duplicates.
        let mut message = Message::new(self.id_with(ids), self.order.to_string());
        let numbers = format!("{} {} {}", self.serial, self.order, self.partition);
        message.headers.push("Numbers", numbers);
        (message.original_id, message.subject) = (self.original_id(ids), self.subject.into());
        message.published_at = self.shows_time.then_some(self.published_at);
        message
    }

    /// Returns the serial, the order and the partition of a [message](Self::message).
    pub fn numbers_of(message: &Message) -> [usize; 3] {
        let mut numbers = message.headers.get("Numbers").unwrap().split(' ');
        [(); 3].map(|()| numbers.next().unwrap().parse().unwrap())
    }
}

#[derive(Default, Clone)]
pub struct PartitionLog {
    /// `None` for a deleted message.
    pub entries: Vec<Option<Entry>>,
    /// The broker's retention has deleted all before this position.
    pub start: u64,
}

impl PartitionLog {
    pub fn end(&self) -> u64 {
        self.entries.len() as u64
    }

    pub fn at(&self, position: u64) -> Option<Entry> {
        *self.entries.get(usize::try_from(position).ok()?)?
    }

    pub fn delete(&mut self, position: u64) -> Option<Entry> {
        self.entries.get_mut(usize::try_from(position).ok()?)?.take()
    }

    /// Returns the first message from a position on that a filter selects.
    pub fn next(&self, from: u64, filter: &str) -> Option<Entry> {
        (from..self.end()).find_map(|position| self.at(position).filter(|entry| entry.is_selected_by(filter)))
    }
}
