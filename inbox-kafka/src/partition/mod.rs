//! [`Partition`]: the unfinished messages of one partition, and the offset that is safe to commit.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use crate::crashes::{CrashWatch, Note, STEP};
use crate::received::Received;

/// Identifies a message in its partition. The offset is not enough, because it repeats if Kafka truncates the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    offset: i64,
    arrival: u64,
}

/// What Kafka keeps for the next owner of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// All messages below this offset are acknowledged.
    pub(crate) offset: i64,
    pub(crate) note: Option<Note>,
}

/// Offsets that the client has passed without a message: transaction markers, or compacted or deleted messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    from: i64,
    to: i64,
}

/// A message on its way to the consumer.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) position: Position,
    pub(crate) received: Received,
    pub(crate) count: u32,
    pub(crate) is_suspect: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Partition {
    /// Each message from its arrival until its ack. Kafka has no nack, so redeliveries come from here.
    unfinished: BTreeMap<Position, Unfinished>,
    /// The messages that were never delivered, in the order of their arrival.
    fresh: VecDeque<Position>,
    /// The messages that wait after a nack, by the time at which they are due.
    returned: BTreeSet<(Instant, Position)>,
    /// The memory of the messages in `fresh` and `returned`. The consumer limits the others.
    buffered_bytes: usize,
    arrivals: u64,
    /// The offset that the client reads next.
    read_up_to: Option<i64>,
    /// Kafka has deleted the messages below this offset.
    log_start: Option<i64>,
    /// The widest gap that has not been compared with the start of the log yet.
    gap: Option<Gap>,
    /// `None` until the previous owner's note is known.
    watch: Option<CrashWatch>,
    confirmed: Option<Checkpoint>,
}

#[derive(Debug)]
struct Unfinished {
    received: Received,
    deliveries: u32,
    /// Set while the message is in `returned`.
    due: Option<Instant>,
}

impl Partition {
    pub(crate) const fn needs_note(&self) -> bool {
        self.watch.is_none()
    }

    pub(crate) fn inherit(&mut self, note: Option<Note>) {
        self.watch = Some(CrashWatch::new(note));
    }

    /// Takes the offset that the group has committed. Call this before the first delivery.
    pub(crate) fn begin_at(&mut self, committed: i64) {
        match self.fresh.front() {
            Some(first) => self.note_gap(committed, first.offset),
            None => self.read_up_to = self.read_up_to.or(Some(committed)),
        }
    }

    pub(crate) fn receive(&mut self, offset: i64, received: Received) {
        self.skip_to(offset);
        // The topic may have been created again.
        self.log_start.take_if(|start| *start > offset);
        self.arrivals += 1;
        let arrival = self.arrivals;
        let position = Position { offset, arrival };
        self.buffered_bytes += received.memory();
        let message = Unfinished {
            received,
            deliveries: 0,
            due: None,
        };
        self.unfinished.insert(position, message);
        self.fresh.push_back(position);
        self.read_up_to = Some(offset + 1);
    }

    /// Passes offsets without messages, such as transaction markers. All messages below `offset` must be received.
    pub(crate) fn skip_to(&mut self, offset: i64) {
        self.note_gap(self.first_unread().unwrap_or(offset), offset);
        self.read_up_to = Some(offset);
    }

    fn note_gap(&mut self, from: i64, to: i64) {
        if to - from > self.gap.map_or(0, |gap| gap.to - gap.from) {
            self.gap = Some(Gap { from, to });
        }
    }

    pub(crate) const fn gap(&self) -> Option<Gap> {
        self.gap
    }

    /// Passes the offsets below the start of the log, and returns how many of them were never read.
    ///
    /// `earlier` is the [gap](Self::gap) from before Kafka was asked. A later deletion may explain a later gap.
    pub(crate) fn pass_deleted(&mut self, log_start: i64, earlier: Option<Gap>) -> i64 {
        let gap = self.gap.take_if(|gap| gap.from < log_start || Some(*gap) == earlier);
        let behind = gap.map_or(0, |gap| gap.to.min(log_start) - gap.from);
        let ahead = self.first_unread().map_or(0, |unread| log_start - unread);
        self.log_start = Some(log_start);
        behind.max(0) + ahead.max(0)
    }

    fn first_unread(&self) -> Option<i64> {
        self.read_up_to.max(self.log_start)
    }

    /// Returns the next message, unless it is larger than `max_size`.
    pub(crate) fn deliver(&mut self, now: Instant, max_size: usize) -> Option<Delivery> {
        let position = match self.returned.first() {
            Some(&(due, position)) if due <= now => position,
            _ => *self.fresh.front().filter(|next| self.may_deliver(next))?,
        };
        let message = self.unfinished.get_mut(&position)?;
        if message.received.size() > max_size {
            return None;
        }
        if message.due.take().is_some() {
            self.returned.pop_first();
        } else {
            self.fresh.pop_front();
        }
        self.buffered_bytes -= message.received.memory();
        message.deliveries = message.deliveries.saturating_add(1);
        Some(Delivery {
            position,
            received: message.received.clone(),
            count: message.deliveries,
            is_suspect: self
                .watch
                .as_ref()
                .is_some_and(|watch| watch.is_suspect(position.offset)),
        })
    }

    pub(crate) fn ack(&mut self, position: Position) {
        let Some(message) = self.unfinished.remove(&position) else {
            return;
        };
        if let Some(due) = message.due {
            self.returned.remove(&(due, position));
            self.buffered_bytes -= message.received.memory();
        }
    }

    pub(crate) fn nack(&mut self, position: Position, due: Instant) {
        if let Some(message @ Unfinished { due: None, .. }) = self.unfinished.get_mut(&position) {
            message.due = Some(due);
            self.returned.insert((due, position));
            self.buffered_bytes += message.received.memory();
        }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.returned.first().map(|(due, _)| *due)
    }

    pub(crate) const fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    pub(crate) fn has_fresh(&self) -> bool {
        !self.fresh.is_empty()
    }

    /// Returns whether the next message has to wait for a commit.
    pub(crate) fn awaits_commit(&self) -> bool {
        self.fresh.front().is_some_and(|next| !self.may_deliver(next))
    }

    fn may_deliver(&self, position: &Position) -> bool {
        self.watch
            .as_ref()
            .is_some_and(|watch| watch.may_deliver(position.offset))
    }

    /// Returns what a running owner commits, unless Kafka has that already.
    pub(crate) fn checkpoint(&self) -> Option<Checkpoint> {
        let step = if self.awaits_commit() { STEP } else { 0 };
        let wanted = self.fresh.iter().take(step).map(|position| position.offset).max();
        let checkpoint = Checkpoint {
            offset: self.safe_offset()?,
            note: Some(self.watch.as_ref()?.note(wanted)),
        };
        (self.confirmed != Some(checkpoint)).then_some(checkpoint)
    }

    /// Makes the next [checkpoint](Self::checkpoint) repeat what Kafka has already.
    pub(crate) const fn commit_again(&mut self) {
        self.confirmed = None;
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.unfinished.is_empty()
    }

    /// Returns what an owner commits when it stops cleanly.
    pub(crate) fn parting_checkpoint(&self) -> Option<Checkpoint> {
        let offset = self.safe_offset()?;
        let note = self.watch.as_ref()?.parting_note(offset);
        Some(Checkpoint { offset, note })
    }

    /// Call this when Kafka has confirmed a commit.
    pub(crate) fn confirm(&mut self, checkpoint: Checkpoint) {
        self.confirmed = Some(checkpoint);
        if let (Some(watch), Some(note)) = (&mut self.watch, checkpoint.note) {
            watch.confirm(checkpoint.offset, note);
        }
    }

    /// Returns the lowest offset that is unfinished or unread. It never counts acks, because offsets have gaps.
    fn safe_offset(&self) -> Option<i64> {
        let unread = self.first_unread()?;
        let first = self.unfinished.keys().next();
        Some(first.map_or(unread, |first| first.offset.min(unread)))
    }
}
