//! [`Partition`] tracks one partition's unacked messages and computes the offset that is safe to commit.

mod buffer;
mod progress;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use inbox_core::MessageId;

use self::buffer::{Arrival, Buffer};
pub(crate) use self::progress::Progress;
use super::commit::Commit;
use super::crashes::{CrashDetector, WINDOW_SIZE};
use super::database_tag::DatabaseName;
use crate::message::block::Block;

/// Identifies a buffered message within its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    offset: i64,
    arrival: Arrival,
}

/// A range of offsets for which the client received no messages, because they held transaction markers, or messages
/// that were compacted or deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    from: i64,
    to: i64,
}

/// A message being handed to the consumer by a fetch.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) position: Position,
    /// The message's offset, or `None` if the log was truncated or recreated and the offset no longer refers to this
    /// message.
    pub(crate) offset: Option<u64>,
    pub(crate) block: Arc<Block>,
    /// The message's index in `block`.
    pub(crate) index: usize,
    pub(crate) count: u32,
    pub(crate) is_suspect: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Partition {
    /// All messages that were received but not yet acked. Kafka has no nack, so we also redeliver from this buffer.
    unfinished: Buffer,
    /// This message and all later ones await their first delivery.
    first_undelivered: Arrival,
    /// Nacked messages, ordered by redelivery time.
    nacked: BTreeSet<(Instant, Position)>,
    /// Memory used by the undelivered and nacked messages. Messages being processed are not counted, because the
    /// consumer applies its own limit to those.
    buffered_bytes: usize,
    /// The offset that the client reads next.
    read_up_to: Option<i64>,
    /// The log start offset. Kafka has deleted all messages below it.
    log_start: Option<i64>,
    /// The log end offset, as of the fault monitor's last inspection.
    pub(crate) log_end: Option<i64>,
    /// A range of offsets that the client skipped. We have yet to check whether retention deleted messages there before
    /// we read them. If there are several unchecked ranges, we keep only the widest.
    gap: Option<Gap>,
    /// `None` until we have loaded the committed offset, whose metadata says whether the previous owner crashed.
    crash_detector: Option<CrashDetector>,
    confirmed: Option<Commit>,
    pub(crate) progress: Progress,
}

impl Partition {
    pub(crate) const fn needs_committed_offset(&self) -> bool {
        self.crash_detector.is_none()
    }

    /// Initializes the partition from the group's committed offset, if there is one. No message is delivered until this
    /// has been called.
    pub(crate) fn inherit(&mut self, found: Option<Commit>) {
        self.crash_detector = Some(CrashDetector::new(found.and_then(|found| found.marker)));
        let Some(found @ Commit { offset, .. }) = found else {
            return;
        };
        self.progress.inherit(found);
        match self.next_undelivered() {
            Some(first) if first.offset < offset => self.progress.rewind(first.offset),
            Some(first) => self.record_gap(offset, first.offset),
            None => self.read_up_to = self.read_up_to.or(Some(offset)),
        }
    }

    pub(crate) fn receive(&mut self, block: Block) {
        let Some(first) = block.records().first().map(|record| record.offset) else {
            return;
        };
        // Check whether the client has moved backward. `skip_to` does so by comparing the offset with our read position,
        // but the committed offset (`floor`) can be ahead of that position: when Kafka deletes unread messages, we
        // commit the offset after them. So compare with the committed offset too.
        if self.progress.floor() > Some(first) {
            self.rewind(first);
        }
        for record in block.records() {
            self.skip_to(record.offset);
            // A message below the cached log start offset means that the topic was recreated, so that value is stale.
            self.log_start.take_if(|start| *start > record.offset);
            self.buffered_bytes += record.memory();
            self.read_up_to = Some(record.offset + 1);
        }
        self.unfinished.push(Arc::new(block));
    }

    /// Advances the read position to `offset`, past offsets that hold no message, such as transaction markers. All
    /// messages below `offset` must already have been received.
    pub(crate) fn skip_to(&mut self, offset: i64) {
        if self.read_up_to > Some(offset) {
            self.rewind(offset);
        }
        self.record_gap(self.first_unread().unwrap_or(offset), offset);
        self.read_up_to = Some(offset);
    }

    /// Handles the client moving back to `offset` because the log was truncated or the topic was recreated.
    fn rewind(&mut self, offset: i64) {
        self.progress.rewind(offset);
        self.unfinished.mark_replaced(offset);
    }

    fn record_gap(&mut self, from: i64, to: i64) {
        if to - from > self.gap.map_or(0, |gap| gap.to - gap.from) {
            self.gap = Some(Gap { from, to });
        }
    }

    pub(crate) const fn gap(&self) -> Option<Gap> {
        self.gap
    }

    /// Skips the offsets below `log_start`, which Kafka has deleted, and returns how many of them we never read.
    ///
    /// `earlier` is the result of [`gap`](Self::gap) from just before the caller asked Kafka for `log_start`.
    pub(crate) fn skip_deleted(&mut self, log_start: i64, earlier: Option<Gap>) -> i64 {
        // If `self.gap` starts below `log_start`, Kafka deleted messages there. Otherwise the gap is harmless, unless
        // it appeared after the caller asked for `log_start`. In that case `log_start` may be out of date, so keep the
        // gap for the next check.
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

    /// Returns the next offset to read, if we know that the partition has unread messages.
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
            _ => self.next_undelivered().filter(|next| self.may_deliver(next)),
        }
    }

    fn next_undelivered(&self) -> Option<Position> {
        let arrival = self.first_undelivered;
        let offset = self.unfinished.offset(arrival)?;
        Some(Position { offset, arrival })
    }

    /// Marks the next ready message as delivered and returns it, unless it is larger than `max_size` bytes.
    pub(crate) fn deliver(&mut self, now: Instant, max_size: usize) -> Option<Delivery> {
        let position = self.next(now)?;
        let message = self.unfinished.get(position.arrival)?;
        let (record, state) = (message.record, message.state);
        if record.size > max_size {
            return None;
        }
        if state.due.take().is_some() {
            self.nacked.pop_first();
        } else {
            self.first_undelivered += 1;
        }
        self.buffered_bytes -= record.memory();
        state.deliveries = state.deliveries.saturating_add(1);
        if !state.is_replaced {
            self.progress.record_delivery(position.offset);
        }
        Some(Delivery {
            position,
            offset: (!state.is_replaced).then_some(position.offset.unsigned_abs()),
            block: Arc::clone(message.block),
            index: message.index,
            count: state.deliveries,
            is_suspect: self
                .crash_detector
                .as_ref()
                .is_some_and(|crash_detector| crash_detector.is_suspect(position.offset)),
        })
    }

    pub(crate) fn ack(&mut self, position: Position, id: Option<MessageId>, database: Option<DatabaseName>) {
        let Some((record, state)) = self.unfinished.ack(position.arrival) else {
            return;
        };
        if !state.is_replaced {
            self.progress.record_ack(position.offset, id, database);
        }
        if let Some(due) = state.due {
            self.nacked.remove(&(due, position));
            self.buffered_bytes -= record.memory();
        }
    }

    pub(crate) fn nack(&mut self, position: Position, due: Instant) {
        let message = self.unfinished.get(position.arrival);
        if let Some(message) = message.filter(|message| message.state.due.is_none()) {
            message.state.due = Some(due);
            self.buffered_bytes += message.record.memory();
            self.nacked.insert((due, position));
        }
    }

    /// Frees the memory of acked messages that share a block with a few unacked ones.
    pub(crate) fn compact(&mut self) {
        self.unfinished.compact();
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.nacked.first().map(|(due, _)| *due)
    }

    pub(crate) fn buffered(&self) -> usize {
        let undelivered = usize::try_from(self.unfinished.arrivals - self.first_undelivered);
        undelivered.unwrap_or_else(|_| unreachable!("these messages are in memory")) + self.nacked.len()
    }

    pub(crate) const fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    pub(crate) const fn has_undelivered(&self) -> bool {
        self.first_undelivered < self.unfinished.arrivals
    }

    /// Returns whether the next undelivered message must wait for an offset commit.
    ///
    /// The commit's metadata tells the next owner what happened if we crash. If the previous owner stopped cleanly,
    /// only our first delivery waits. If it crashed, each new group of messages waits.
    pub(crate) fn awaits_commit(&self) -> bool {
        self.next_undelivered().is_some_and(|next| !self.may_deliver(&next))
    }

    fn may_deliver(&self, position: &Position) -> bool {
        self.crash_detector
            .as_ref()
            .is_some_and(|crash_detector| crash_detector.may_deliver(position.offset))
    }

    /// Returns the offset commit to send while we own the partition, or `None` if there is nothing new to commit. The
    /// commit's metadata says that we are still running, so that the partition's next owner can detect a crash.
    pub(crate) fn running_commit(&self) -> Option<Commit> {
        let window = if self.awaits_commit() { WINDOW_SIZE } else { 0 };
        let undelivered = (self.first_undelivered..self.unfinished.arrivals).take(window);
        let wanted = undelivered.filter_map(|arrival| self.unfinished.offset(arrival)).max();
        let marker = self.crash_detector.as_ref()?.marker(wanted);
        let commit = self.progress.commit(self.safe_offset()?, Some(marker));
        (self.confirmed != Some(commit)).then_some(commit)
    }

    /// Makes [`running_commit`](Self::running_commit) return a commit even if Kafka has already confirmed an identical
    /// one.
    pub(crate) const fn force_next_commit(&mut self) {
        self.confirmed = None;
    }

    /// Returns whether Kafka has confirmed a commit since the partition was assigned, or since the last
    /// [`force_next_commit`](Self::force_next_commit) if there was one.
    pub(crate) const fn is_committed(&self) -> bool {
        self.confirmed.is_some()
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.unfinished.is_empty()
    }

    /// Returns the offset and metadata to commit when this owner gives up the partition cleanly.
    pub(crate) fn final_commit(&self) -> Option<Commit> {
        let offset = self.safe_offset()?;
        Some(
            self.progress
                .commit(offset, self.crash_detector.as_ref()?.final_marker(offset)),
        )
    }

    /// Records that Kafka confirmed `commit`.
    pub(crate) fn confirm(&mut self, commit: Commit) {
        self.confirmed = Some(commit);
        self.progress.confirm(commit);
        if let (Some(crash_detector), Some(marker)) = (&mut self.crash_detector, commit.marker) {
            crash_detector.confirm(commit.offset, marker);
        }
    }

    /// Returns the offset that is safe to commit: the lowest one that is unacked or not yet read.
    ///
    /// Offsets can have gaps, so we cannot simply advance the committed offset by one for each ack.
    fn safe_offset(&self) -> Option<i64> {
        let unread = self.first_unread()?;
        Some(
            self.unfinished
                .lowest_offset()
                .map_or(unread, |offset| offset.min(unread)),
        )
    }
}
