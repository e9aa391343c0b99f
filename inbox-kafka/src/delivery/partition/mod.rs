//! [`Partition`]: the unfinished messages of one partition, and the offset that is safe to commit.

mod progress;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use slab::Slab;

pub(crate) use self::progress::Progress;
use super::commit::Commit;
use super::crashes::{CrashDetector, WINDOW_SIZE};
use super::database_tag::DatabaseName;
use crate::message::received::Received;

/// Identifies a message in its partition. The offset is not enough, because it repeats if Kafka truncates the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    offset: i64,
    arrival: u64,
    /// Where the message is kept. A later message gets the same slot.
    slot: usize,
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
    /// `None` if the log has another message there by now.
    pub(crate) offset: Option<u64>,
    pub(crate) received: Received,
    pub(crate) count: u32,
    pub(crate) is_suspect: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Partition {
    /// Each message from its arrival until its ack. Kafka has no nack, so redeliveries come from here.
    unfinished: Slab<Unfinished>,
    /// The messages that were never delivered, in the order of their arrival.
    undelivered: VecDeque<Position>,
    /// The messages that wait after a nack, by the time at which they are due.
    nacked: BTreeSet<(Instant, Position)>,
    /// The memory of the messages in `undelivered` and `nacked`. The consumer limits the others.
    buffered_bytes: usize,
    arrivals: u64,
    /// The offset that the client reads next.
    read_up_to: Option<i64>,
    /// Kafka has deleted the messages below this offset.
    log_start: Option<i64>,
    /// Where the log has ended at the last inspection.
    pub(crate) log_end: Option<i64>,
    /// The widest gap that has not been compared with the start of the log yet.
    gap: Option<Gap>,
    /// `None` until the previous owner's note is known.
    crash_detector: Option<CrashDetector>,
    confirmed: Option<Commit>,
    pub(crate) progress: Progress,
}

#[derive(Debug)]
struct Unfinished {
    position: Position,
    received: Received,
    deliveries: u32,
    /// Set while the message is in `nacked`.
    due: Option<Instant>,
    /// Whether the client has gone back to this offset, or below it, since the message has arrived.
    is_replaced: bool,
}

impl Partition {
    pub(crate) const fn needs_committed_offset(&self) -> bool {
        self.crash_detector.is_none()
    }

    /// Takes what the group has committed. Nothing is delivered before this.
    pub(crate) fn inherit(&mut self, found: Option<Commit>) {
        self.crash_detector = Some(CrashDetector::new(found.and_then(|found| found.marker)));
        let Some(found @ Commit { offset, .. }) = found else {
            return;
        };
        self.progress.inherit(found);
        match self.undelivered.front() {
            Some(first) if first.offset < offset => self.progress.rewind(first.offset),
            Some(first) => self.record_gap(offset, first.offset),
            None => self.read_up_to = self.read_up_to.or(Some(offset)),
        }
    }

    pub(crate) fn receive(&mut self, offset: i64, received: Received) {
        // A commit can be ahead of the client, at the start of the log.
        if self.progress.floor() > Some(offset) {
            self.rewind(offset);
        }
        self.skip_to(offset);
        // Forget a start of the log that is after this message, because the topic was then created again.
        self.log_start.take_if(|start| *start > offset);
        self.arrivals += 1;
        let arrival = self.arrivals;
        let slot = self.unfinished.vacant_key();
        let position = Position { offset, arrival, slot };
        self.buffered_bytes += received.memory();
        self.unfinished.insert(Unfinished {
            position,
            received,
            deliveries: 0,
            due: None,
            is_replaced: false,
        });
        self.undelivered.push_back(position);
        self.read_up_to = Some(offset + 1);
    }

    /// Passes offsets without messages, such as transaction markers. All messages below `offset` must be received.
    pub(crate) fn skip_to(&mut self, offset: i64) {
        if self.read_up_to > Some(offset) {
            self.rewind(offset);
        }
        self.record_gap(self.first_unread().unwrap_or(offset), offset);
        self.read_up_to = Some(offset);
    }

    /// Notes that the log was truncated, or its topic created again.
    fn rewind(&mut self, offset: i64) {
        self.progress.rewind(offset);
        for (_, message) in &mut self.unfinished {
            message.is_replaced |= message.position.offset >= offset;
        }
    }

    fn record_gap(&mut self, from: i64, to: i64) {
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
    pub(crate) fn skip_deleted(&mut self, log_start: i64, earlier: Option<Gap>) -> i64 {
        let gap = self.gap.take_if(|gap| gap.from < log_start || Some(*gap) == earlier);
        let behind = gap.map(|gap| gap.from..gap.to.min(log_start));
        let ahead = self.first_unread().map(|unread| unread..log_start);
        self.log_start = Some(log_start);
        let mut lost = 0;
        for unread in behind.into_iter().chain(ahead).filter(|unread| !unread.is_empty()) {
            self.progress.record_deletion(unread.end);
            lost += unread.end - unread.start;
        }
        lost
    }

    /// Returns the offset that the client reads next, if Kafka has messages there.
    pub(crate) fn lagging_offset(&self) -> Option<i64> {
        self.first_unread().filter(|next| Some(*next) < self.log_end)
    }

    fn first_unread(&self) -> Option<i64> {
        self.read_up_to.max(self.log_start)
    }

    /// Returns the position of the next message that may be delivered.
    pub(crate) fn next(&self, now: Instant) -> Option<Position> {
        match self.nacked.first() {
            Some(&(due, position)) if due <= now => Some(position),
            _ => self.undelivered.front().copied().filter(|next| self.may_deliver(next)),
        }
    }

    /// Returns the next message, unless it is larger than `max_size`.
    pub(crate) fn deliver(&mut self, now: Instant, max_size: usize) -> Option<Delivery> {
        let position = self.next(now)?;
        let message = self.unfinished.get_mut(position.slot)?;
        if message.received.size() > max_size {
            return None;
        }
        if message.due.take().is_some() {
            self.nacked.pop_first();
        } else {
            self.undelivered.pop_front();
        }
        self.buffered_bytes -= message.received.memory();
        message.deliveries = message.deliveries.saturating_add(1);
        if !message.is_replaced {
            self.progress.record_delivery(position.offset);
        }
        Some(Delivery {
            position,
            offset: (!message.is_replaced).then_some(position.offset.unsigned_abs()),
            received: message.received.clone(),
            count: message.deliveries,
            is_suspect: self
                .crash_detector
                .as_ref()
                .is_some_and(|crash_detector| crash_detector.is_suspect(position.offset)),
        })
    }

    pub(crate) fn ack(&mut self, position: Position, database: Option<DatabaseName>) {
        if self.find(position).is_none() {
            return;
        }
        let message = self.unfinished.remove(position.slot);
        if !message.is_replaced {
            self.progress.record_ack(position.offset, database);
        }
        if let Some(due) = message.due {
            self.nacked.remove(&(due, position));
            self.buffered_bytes -= message.received.memory();
        }
    }

    pub(crate) fn nack(&mut self, position: Position, due: Instant) {
        if let Some(message @ Unfinished { due: None, .. }) = self.find(position) {
            message.due = Some(due);
            self.buffered_bytes += message.received.memory();
            self.nacked.insert((due, position));
        }
    }

    /// Returns `None` if the message is acknowledged.
    fn find(&mut self, position: Position) -> Option<&mut Unfinished> {
        let occupant = self.unfinished.get_mut(position.slot)?;
        (occupant.position == position).then_some(occupant)
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.nacked.first().map(|(due, _)| *due)
    }

    pub(crate) fn buffered(&self) -> usize {
        self.undelivered.len() + self.nacked.len()
    }

    pub(crate) const fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    pub(crate) fn has_undelivered(&self) -> bool {
        !self.undelivered.is_empty()
    }

    /// Returns whether the next message has to wait for a commit.
    pub(crate) fn awaits_commit(&self) -> bool {
        self.undelivered.front().is_some_and(|next| !self.may_deliver(next))
    }

    fn may_deliver(&self, position: &Position) -> bool {
        self.crash_detector
            .as_ref()
            .is_some_and(|crash_detector| crash_detector.may_deliver(position.offset))
    }

    /// Returns what a running owner commits, unless Kafka has that already.
    pub(crate) fn running_commit(&self) -> Option<Commit> {
        let window = if self.awaits_commit() { WINDOW_SIZE } else { 0 };
        let wanted = self
            .undelivered
            .iter()
            .take(window)
            .map(|position| position.offset)
            .max();
        let marker = self.crash_detector.as_ref()?.marker(wanted);
        let commit = self.progress.commit(self.safe_offset()?, Some(marker));
        (self.confirmed != Some(commit)).then_some(commit)
    }

    /// Makes the next [commit](Self::running_commit) repeat what Kafka has already.
    pub(crate) const fn force_next_commit(&mut self) {
        self.confirmed = None;
    }

    /// Returns whether Kafka has confirmed a commit of this owner, after the last [`force_next_commit`](Self::commit_again).
    pub(crate) const fn is_committed(&self) -> bool {
        self.confirmed.is_some()
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.unfinished.is_empty()
    }

    /// Returns what an owner commits when it stops cleanly.
    pub(crate) fn final_commit(&self) -> Option<Commit> {
        let offset = self.safe_offset()?;
        Some(
            self.progress
                .commit(offset, self.crash_detector.as_ref()?.final_marker(offset)),
        )
    }

    /// Call this when Kafka has confirmed a commit.
    pub(crate) fn confirm(&mut self, commit: Commit) {
        // Free unused memory. Otherwise, each partition would keep the room for its largest backlog.
        if self.unfinished.len() < self.unfinished.capacity() / 8 {
            self.unfinished.shrink_to_fit();
        }
        self.confirmed = Some(commit);
        self.progress.confirm(commit);
        if let (Some(crash_detector), Some(marker)) = (&mut self.crash_detector, commit.marker) {
            crash_detector.confirm(commit.offset, marker);
        }
    }

    /// Returns the lowest offset that is unfinished or unread. It never counts acks, because offsets have gaps.
    fn safe_offset(&self) -> Option<i64> {
        let unfinished = self.unfinished.iter().map(|(_, message)| message.position.offset);
        Some(unfinished.fold(self.first_unread()?, i64::min))
    }
}
