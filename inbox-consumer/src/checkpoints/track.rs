//! [`Track`]: what this process has seen of one partition, and what follows from that for its checkpoint. No I/O.

use std::iter;
use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::all_shards::REREAD_NOTHING;
use super::hidden_gap;
use super::identity::Found;
use super::look::Look;

/// Something that an operator should know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    OtherLog,
    OtherFilter,
    NoAnchor,
    /// The shards have changed, and there is a gap from before that.
    OtherShards,
    /// The subscription has passed this many positions without a consumer that keeps checkpoints.
    MovedForward(u64),
}

/// What a new series finds in the log and among the records.
pub(super) struct Start {
    pub(super) found: Found,
    /// The end of the log, unless the subscription is where a clean stop has left it.
    pub(super) log_end: Option<u64>,
    /// No record was deleted since this time.
    pub(super) kept_since: Option<SystemTime>,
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
}

impl Track {
    /// Begins a series, and brings the checkpoint into line with what has happened to the log and the subscription.
    pub(super) fn begin(look: &Look<'_>, checkpoint: &mut Checkpoint, start: &Start) -> (Self, Option<Change>) {
        let (progress, frontier) = (look.progress, look.frontier());
        let mut change = follow_log(look, checkpoint, start);
        let has_other_filter = checkpoint.filter != progress.filter;
        if has_other_filter {
            checkpoint.change_filter(&progress.filter);
            change = change.or(Some(Change::OtherFilter));
        }
        let is_other = has_other_filter || change == Some(Change::OtherLog);
        if is_other {
            checkpoint.renew_generation();
        }
        // A truncation just after the anchor would go unnoticed.
        let cut = checkpoint.recognized_until().max(progress.floor);
        checkpoint.finished.truncate(cut);
        if let Some(end) = start.log_end {
            hidden_gap::spare(look, checkpoint, cut..end, start.kept_since);
        }

        if checkpoint.reread_from == REREAD_NOTHING && checkpoint.next < progress.floor {
            change = change.or(Some(Change::OtherShards));
        }
        let stopped_at = checkpoint.next.min(frontier);
        let has_moved = look.has_moved(checkpoint);
        checkpoint.reread_from = match progress.since {
            _ if is_other => frontier,
            Some(since) if has_moved => since.max(stopped_at).max(checkpoint.reread_from.min(frontier)),
            None if has_moved => frontier,
            _ => checkpoint.reread_from.min(frontier),
        };
        let moved_to = progress.since.filter(|_| has_moved || change == Some(Change::OtherLog));
        if let Some(passed) = moved_to
            .and_then(|start| start.checked_sub(checkpoint.next))
            .filter(|passed| *passed > 0)
        {
            change = change.or(Some(Change::MovedForward(passed)));
        }
        // What a move has passed is a gap too, because some of its messages may have records.
        checkpoint.next = match moved_to {
            Some(position) if is_other => position,
            Some(position) => position.min(stopped_at),
            None => stopped_at,
        };
        // After a rewind, each shard gets earlier messages too.
        for position in checkpoint
            .shards_since
            .iter_mut()
            .chain([&mut checkpoint.accountable_from])
        {
            *position = checkpoint.next.min(*position);
        }
        checkpoint.since = progress.since;
        checkpoint.tenure.clone_from(&progress.tenure);

        let track = Self {
            tenure: progress.tenure.clone(),
            timeline: look.timeline.into(),
            generation: checkpoint.generation.clone(),
            frontier,
            next: checkpoint.next,
            trusted_from: look.reach(),
            mark: (look.reach(), look.now),
            searched_until: 0,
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
        is_same_subscription && is_same_database && !checkpoint.is_released
    }

    /// Adds the acks that need no check to the checkpoint.
    pub(super) fn advance(&mut self, look: &Look<'_>, checkpoint: &mut Checkpoint) {
        let floor = look.progress.floor;
        if (self.trusted_from..floor).contains(&checkpoint.next) {
            finish(checkpoint, floor, None);
        }
        checkpoint.passed.end = checkpoint.passed.end.max(floor);
        checkpoint.reached = look.reach().max(look.asked_until);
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
            if is_replay || checkpoint.next < mark.0 {
                break;
            }
            checkpoint.complete_at = checkpoint.complete_at.max(mark.1);
        }
        checkpoint.trim_unsurveyed();
        // Whoever opens it may close it.
        if !checkpoint.is_open {
            checkpoint.tenure.clone_from(&look.progress.tenure);
        }
        checkpoint.is_open = !look.progress.is_over || checkpoint.next < look.reach();
        checkpoint.is_released = false;
        self.frontier = look.frontier();
    }

    /// Returns the last finished positions if only another process or shard has seen their messages, and no more are coming.
    /// A shard may get none for long while others do, so it waits only for one round.
    pub(super) fn tail_without_anchor(
        &self,
        look: &Look<'_>,
        checkpoint: &Checkpoint,
        has_other_shards: bool,
    ) -> Option<Range<u64>> {
        let last = checkpoint.finished.iter().next_back()?;
        let start = last.start.max(checkpoint.recognized_until()).max(self.searched_until);
        let unseen_until = if has_other_shards {
            u64::MAX
        } else {
            look.progress.shared_until
        };
        let tail = start..last.end.min(unseen_until);
        let is_passed_by = has_other_shards && start < self.next;
        (!tail.is_empty() && (is_passed_by || look.progress.is_over || checkpoint.next >= look.reach())).then_some(tail)
    }

    /// Takes the last message before a position as the anchor.
    pub(super) fn anchor_before(&mut self, end: u64, last: Option<Anchor>, checkpoint: &mut Checkpoint) {
        raise_anchor(checkpoint, last);
        self.searched_until = end;
    }

    /// Notes what the database has now.
    pub(super) fn stored(&mut self, checkpoint: &Checkpoint) {
        self.next = checkpoint.next;
        self.generation.clone_from(&checkpoint.generation);
    }
}

/// Lets the checkpoint begin again unless the log has its anchor. A log without it may still have the messages before it, so
/// these stay in doubt.
fn follow_log(look: &Look<'_>, checkpoint: &mut Checkpoint, start: &Start) -> Option<Change> {
    let was_reached = checkpoint.anchor.is_none_or(|anchor| anchor.position < look.frontier());
    let change = match start.found {
        Found::Same => None,
        // The broker's retention has deleted the message.
        Found::Nothing if was_reached => None,
        Found::Hole if was_reached => Some(Change::NoAnchor),
        Found::Nothing | Found::Hole | Found::Another => Some(Change::OtherLog),
    };
    if start.found != Found::Same {
        let unsurveyed = checkpoint
            .unsurveyed
            .iter()
            .map(|unsurveyed| unsurveyed.positions.start);
        checkpoint.accountable_from = match change {
            Some(Change::OtherLog) => 0,
            _ => unsurveyed
                .fold(checkpoint.next, u64::min)
                .max(checkpoint.accountable_from),
        };
        checkpoint.passed.end = checkpoint.passed.end.max(look.progress.floor);
        checkpoint.cover_nothing(look.now);
    }
    if let (None, Some(end)) = (checkpoint.anchor, start.log_end) {
        // Waiting deliveries may be a replay of the log that is gone.
        let end = end.max(look.asked_until);
        checkpoint.passed = checkpoint.passed.start.min(end)..checkpoint.passed.end.min(end);
        for former in &mut checkpoint.former {
            former.finished.truncate(end);
        }
    }
    change
}

/// Adds the positions up to `end` to a checkpoint. `seen` is a message among them.
pub(super) fn finish(checkpoint: &mut Checkpoint, end: u64, seen: Option<Anchor>) {
    checkpoint.cover(&iter::once(checkpoint.next..end).collect());
    (checkpoint.next, checkpoint.rereads) = (end, 0);
    raise_anchor(checkpoint, seen);
}

pub(super) fn raise_anchor(checkpoint: &mut Checkpoint, seen: Option<Anchor>) {
    checkpoint.anchor = Anchor::highest(seen, checkpoint.anchor);
    checkpoint.checked_anchor = checkpoint.checked_anchor.or(checkpoint.anchor);
}
