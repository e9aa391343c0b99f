//! [`Track`]: what this process has seen of one partition, and what follows from that for its checkpoint. No I/O.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::operators::{Anchor, Ranges};

use super::retrace::Retrace;
use crate::broker::{Excerpt, LogProgress};

/// One look at a partition: at the database first, then at this process's deliveries, and then at the broker.
pub(super) struct Look<'l> {
    pub(super) now: SystemTime,
    pub(super) timeline: &'l str,
    /// This process has never passed a delivery at or above this position to its workers.
    pub(super) passed_until: u64,
    /// The highest that it has passed in this series of looks.
    pub(super) passed: Option<Anchor>,
    pub(super) progress: &'l LogProgress,
}

impl Look<'_> {
    /// Returns the position from which only this process may have had deliveries.
    fn frontier(&self) -> u64 {
        self.progress.floor.max(self.progress.shared_until)
    }

    /// Returns the position from which no worker has had a delivery before this look.
    pub(super) fn reach(&self) -> u64 {
        self.frontier()
            .max(self.passed_until.min(self.progress.delivered_until))
    }

    /// Returns whether somebody has moved the subscription since the checkpoint was written.
    pub(super) fn has_moved(&self, checkpoint: &Checkpoint) -> bool {
        match self.progress.since {
            Some(_) => checkpoint.since != self.progress.since,
            None => checkpoint.since.is_some() || checkpoint.tenure != self.progress.tenure,
        }
    }

    /// Counts the positions that the subscription has gone back over, and that the checkpoint says nothing about.
    pub(super) fn uncovered_replay(&self, checkpoint: &Checkpoint) -> Option<Change> {
        let moved_to = self.progress.since.filter(|since| checkpoint.since != Some(*since));
        let start = moved_to.unwrap_or_else(|| self.reach());
        let finished_until = checkpoint.finished.iter().next_back().map_or(0, |last| last.end);
        let end = checkpoint.next.max(finished_until);
        let overlap = |range: Range<u64>| range.end.min(end).saturating_sub(range.start.max(start));
        let uncovered = end.saturating_sub(start) - checkpoint.finished.iter().map(overlap).sum::<u64>();
        (uncovered > 0).then_some(Change::UncoveredReplay(uncovered))
    }

    /// Creates a checkpoint that says nothing about earlier deliveries.
    pub(super) fn first_checkpoint(&self, subscription: &str) -> Checkpoint {
        let progress = self.progress;
        let mut checkpoint = Checkpoint::new(subscription, &*progress.partition, self.reach(), self.now);
        // No consumer has left it open.
        checkpoint.is_open = false;
        checkpoint.since = progress.since;
        checkpoint.tenure.clone_from(&progress.tenure);
        checkpoint.filter.clone_from(&progress.filter);
        checkpoint
    }
}

/// What the log has at the position of a checkpoint's anchor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    /// The same message, or the checkpoint has no anchor.
    Same,
    Another,
    /// Nothing, although it has older messages.
    Hole,
    Nothing,
}

/// Something that an operator should know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    OtherLog,
    OtherFilter,
    NoAnchor,
    /// The subscription has passed this many positions without a consumer that keeps checkpoints.
    MovedForward(u64),
    /// It has gone back over this many positions that were never covered, or no longer are.
    UncoveredReplay(u64),
}

/// An unbroken series of looks: at the same subscription, the same log, and a database that has lost nothing.
#[derive(Debug)]
pub(super) struct Track {
    tenure: String,
    timeline: String,
    generation: String,
    frontier: u64,
    next: u64,
    /// The messages from here on were delivered during this series, so their acks prove their commits.
    pub(super) trusted_from: u64,
    /// Nothing from this position on was delivered before this time.
    mark: (u64, SystemTime),
    /// The log has no better anchor below this position.
    searched_until: u64,
    /// While this lasts, the mark may be wrong.
    pub(super) retrace: Option<Retrace>,
}

impl Track {
    /// Begins a series, and brings the checkpoint into line with what has happened to the log and the subscription.
    pub(super) fn begin(look: &Look<'_>, checkpoint: &mut Checkpoint, found: Found) -> (Self, Option<Change>) {
        let (progress, frontier) = (look.progress, look.frontier());
        let retrace = Retrace::suspect(look, checkpoint);
        let anchor_was_reached = checkpoint.anchor.is_none_or(|anchor| anchor.position < frontier);
        let mut change = match found {
            _ if checkpoint.filter != progress.filter => Some(Change::OtherFilter),
            Found::Another => Some(Change::OtherLog),
            Found::Hole | Found::Nothing if !anchor_was_reached => Some(Change::OtherLog),
            Found::Hole => Some(Change::NoAnchor),
            // With nothing, the broker's retention has deleted the message.
            Found::Nothing | Found::Same => None,
        };
        if change.is_some() || found != Found::Same {
            (checkpoint.finished, checkpoint.anchor, checkpoint.checked_anchor) = (Ranges::default(), None, None);
        }
        let is_other = matches!(change, Some(Change::OtherLog | Change::OtherFilter));
        if is_other {
            checkpoint.renew_generation();
        }
        // A truncation just after the anchor would go unnoticed.
        let recognized = checkpoint.anchor.map_or(0, |anchor| anchor.position + 1);
        checkpoint.finished.truncate(recognized.max(progress.floor));

        let stopped_at = checkpoint.next.min(frontier);
        let has_moved = look.has_moved(checkpoint);
        checkpoint.reread_from = match progress.since {
            _ if is_other => frontier,
            Some(since) if has_moved => since.max(stopped_at).max(checkpoint.reread_from.min(frontier)),
            None if has_moved => frontier,
            _ => checkpoint.reread_from.min(frontier),
        };
        let start = progress.since.filter(|_| has_moved || change == Some(Change::OtherLog));
        if let Some(passed) = start
            .and_then(|start| start.checked_sub(checkpoint.next))
            .filter(|passed| *passed > 0)
        {
            change = change.or(Some(Change::MovedForward(passed)));
        }
        // What a move has passed is a gap too, because some of its messages may have records.
        checkpoint.next = match start {
            Some(start) if is_other => start,
            start => start.map_or(stopped_at, |start| start.min(stopped_at)),
        };
        checkpoint.since = progress.since;
        checkpoint.tenure.clone_from(&progress.tenure);
        checkpoint.filter.clone_from(&progress.filter);

        let track = Self {
            tenure: progress.tenure.clone(),
            timeline: look.timeline.into(),
            generation: checkpoint.generation.clone(),
            frontier,
            next: checkpoint.next,
            trusted_from: look.reach(),
            mark: (look.reach(), look.now),
            searched_until: 0,
            retrace,
        };
        (track, change)
    }

    /// Returns whether a look belongs to this series.
    pub(super) fn continues(&self, look: &Look<'_>, checkpoint: &Checkpoint) -> bool {
        let is_same_subscription = self.tenure == look.progress.tenure
            && self.frontier <= look.frontier()
            && checkpoint.filter == look.progress.filter;
        let is_same_database =
            self.timeline == look.timeline && self.generation == checkpoint.generation && self.next <= checkpoint.next;
        is_same_subscription && is_same_database
    }

    /// Adds the acks that need no check to the checkpoint.
    pub(super) fn advance(&mut self, look: &Look<'_>, checkpoint: &mut Checkpoint) {
        let floor = look.progress.floor;
        if (self.trusted_from..floor).contains(&checkpoint.next) {
            finish(checkpoint, floor, None);
        }
        // Other deliveries may be from the log before this one.
        let recent = self.trusted_from..look.progress.delivered_until;
        raise_anchor(
            checkpoint,
            look.passed.filter(|passed| recent.contains(&passed.position)),
        );
        // After a replay come the messages that were processed last, and that only their records may cover.
        let is_replay = checkpoint
            .finished
            .iter()
            .next_back()
            .is_some_and(|last| checkpoint.next < last.end);
        for mark in [self.mark, (look.reach(), look.now)] {
            self.mark = mark;
            if is_replay || self.retrace.is_some() || checkpoint.next < mark.0 {
                break;
            }
            checkpoint.complete_at = checkpoint.complete_at.max(mark.1);
        }
        checkpoint.is_open = !look.progress.is_over || checkpoint.next < look.reach();
        self.frontier = look.frontier();
    }

    /// Returns the last finished positions if only another process has seen their messages, and no more are coming.
    pub(super) fn tail_without_anchor(&self, look: &Look<'_>, checkpoint: &Checkpoint) -> Option<Range<u64>> {
        let last = checkpoint.finished.iter().next_back()?;
        let recognized = checkpoint.anchor.map_or(0, |anchor| anchor.position + 1);
        let tail = last.start.max(recognized).max(self.searched_until)..last.end.min(look.progress.shared_until);
        (!tail.is_empty() && (look.progress.is_over || checkpoint.next >= look.reach())).then_some(tail)
    }

    /// Takes the last message of an excerpt as the anchor.
    pub(super) fn anchor_at(&mut self, excerpt: &Excerpt, checkpoint: &mut Checkpoint) {
        raise_anchor(checkpoint, last_anchor(excerpt));
        self.searched_until = excerpt.end;
    }

    /// Notes what the database has now.
    pub(super) fn stored(&mut self, checkpoint: &Checkpoint) {
        self.next = checkpoint.next;
        self.generation.clone_from(&checkpoint.generation);
    }
}

/// Adds the positions up to `end` to a checkpoint. `seen` is a message among them.
pub(super) fn finish(checkpoint: &mut Checkpoint, end: u64, seen: Option<Anchor>) {
    checkpoint.finished.add(checkpoint.next..end);
    (checkpoint.next, checkpoint.rereads) = (end, 0);
    raise_anchor(checkpoint, seen);
}

pub(super) fn last_anchor(excerpt: &Excerpt) -> Option<Anchor> {
    excerpt
        .messages
        .last()
        .map(|last| Anchor::new(last.receipt, &last.message))
}

fn raise_anchor(checkpoint: &mut Checkpoint, seen: Option<Anchor>) {
    checkpoint.anchor = Anchor::highest(seen, checkpoint.anchor);
    checkpoint.checked_anchor = checkpoint.checked_anchor.or(checkpoint.anchor);
}
