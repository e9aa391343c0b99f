//! Updates a checkpoint after checking whether the broker's log has been truncated, compacted or recreated.
//!
//! We recognize a log by the checkpoint's [anchors](Anchor), which lie at exponentially growing distances from the
//! newest. If the log still has an anchor's message, we assume that the earlier positions are unchanged too.

use std::mem;

use inbox_core::Checkpoint;
use inbox_core::operators::{Anchor, Ranges};

use super::observation::PartitionObservation;
use super::replay_status::end_of;
use super::report::{Report, Warning};
use super::row::Ledger;

/// How many of a checkpoint's newest [anchors](Anchor) we always keep. We trust the checkpoint only up to the newest
/// anchor that the log still has, so keeping several means that we lose little if compaction deletes the very newest.
const RECENT_ANCHORS: usize = 4;

/// Whether the broker's log is still the one that a checkpoint describes, judging by the checkpoint's
/// [anchors](Anchor).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogMatch {
    /// The log looks unchanged: it still has the checkpoint's newest anchor, and we found no unexpected message
    /// elsewhere. Also used if there was nothing to compare.
    Same,
    /// A recent message that we looked up is gone, but we found no sign that the log was replaced or truncated. The
    /// broker has probably just deleted the message, as compaction or a work queue does.
    AnchorsDeleted {
        /// The anchor up to which we still trust the checkpoint, or `None` if no anchor qualifies.
        ///
        /// For example, the anchors are at 10, 50, 90 and 99, and compaction has deleted 90 and 99. This is then the
        /// anchor at 50, and the positions above 50 stop counting as finished. Only anchors below the lowest position
        /// that failed the check qualify.
        confirmed: Option<Anchor>,
        /// Whether the log may still have any message that the group has finished. If not, as in a work queue, the
        /// survey need not read the old positions.
        has_older_messages: bool,
    },
    /// The log has none of the messages that the group has finished, and ends before a message that we expected to
    /// find. Either all messages were deleted, or the broker started without its data files. If those files are put
    /// back, the old messages reappear.
    Empty,
    /// The log has different messages where the checkpoint expects its anchors, or ends before them. Either the log was
    /// recreated or truncated, or the consumer now derives message ids differently.
    Diverged {
        confirmed: Option<Anchor>,
        log_end: u64,
        /// The newest message that has the position and publish time that the checkpoint expects, but a different id.
        /// It suggests that the consumer now [derives ids differently](super::other_ids).
        with_other_id: Option<Anchor>,
    },
}

impl LogMatch {
    /// Returns the position below which we know that the log is unchanged: one past the
    /// [confirmed anchor](Self::confirmed_anchor), or zero without one.
    pub(crate) fn recognized_until(self, checkpoint: &Checkpoint) -> u64 {
        position_after(self.confirmed_anchor(checkpoint))
    }

    /// Returns the newest [anchor](Anchor) that we have confirmed in the log. We trust the checkpoint only up to that
    /// anchor.
    pub(crate) const fn confirmed_anchor(self, checkpoint: &Checkpoint) -> Option<Anchor> {
        match self {
            Self::Same => checkpoint.anchor,
            Self::Empty => None,
            Self::AnchorsDeleted { confirmed, .. } | Self::Diverged { confirmed, .. } => confirmed,
        }
    }
}

fn position_after(anchor: Option<Anchor>) -> u64 {
    anchor.map_or(0, |anchor| anchor.position + 1)
}

/// Sorts `anchors` and thins them to a logarithmic number, to keep the checkpoint small.
///
/// Keeps the [`RECENT_ANCHORS`] newest. The rest are bucketed by their distance from the newest, in powers of four, and
/// each bucket keeps its oldest and newest anchor.
pub(crate) fn thin_anchors(anchors: &mut Vec<Anchor>) {
    anchors.sort_by_key(|anchor| anchor.position);
    anchors.dedup_by_key(|anchor| anchor.position);
    let all = mem::take(anchors);
    let end = position_after(all.last().copied());
    let bucket = |anchor: &Anchor| (end - anchor.position).ilog(4);
    let (older, recent) = all.split_at(all.len().saturating_sub(RECENT_ANCHORS));
    for group in older.chunk_by(|a, b| bucket(a) == bucket(b)) {
        anchors.extend(group.first().into_iter().chain(group[1..].last()));
    }
    anchors.extend(recent);
}

impl Ledger {
    /// Updates the checkpoint after its [anchors](Anchor) were looked up in the log. Positions above the newest one
    /// that still matches stop counting as finished, because they may hold different messages now.
    pub(crate) fn on_anchors_verified(&mut self, observation: &PartitionObservation<'_>, log_match: LogMatch) {
        self.event("recognized", |this| match log_match {
            LogMatch::Same => this.row.checked_anchor = this.row.anchor,
            LogMatch::AnchorsDeleted {
                confirmed,
                has_older_messages,
            } => this.drop_deleted_anchors(observation, confirmed, has_older_messages),
            LogMatch::Empty => this.drop_deleted_anchors(observation, None, false),
            LogMatch::Diverged { confirmed, log_end, .. } => {
                this.restart_in_new_log(observation, confirmed, log_end);
                this.reports.push(Report::Warning(Warning::LogReplaced));
            }
        });
    }

    /// Stores the `seen` messages in the checkpoint as [anchors](Anchor).
    ///
    /// The caller must be sure that the log was not already replaced when it read `seen`. One way is to read `seen`
    /// first, and then verify the existing anchors.
    pub(crate) fn on_anchors_seen(&mut self, seen: &[Anchor]) {
        self.event("anchored", |this| this.add_anchors(seen));
    }

    /// Handles the case that the last acked message, just below the [floor](crate::broker::LogProgress::floor), is
    /// missing from the log.
    ///
    /// The log may have been truncated, and new messages may then reuse positions that are already acked. We therefore
    /// do not mark the newly acked positions as finished. We leave them to the
    /// [survey](crate::checkpoints::scan::Survey), which checks that each message has a record.
    pub(crate) fn on_floor_not_found(&mut self, observation: &PartitionObservation<'_>) {
        self.event("floor not found", |this| {
            let (row, floor) = (&mut this.row, observation.progress.floor);
            row.add_unsurveyed(row.next.max(row.evidence.unrecognized_until)..floor, row.complete_at);
            row.evidence.unrecognized_until = row.evidence.unrecognized_until.max(floor);
        });
    }

    /// Cuts the checkpoint back so that no position after the message `confirmed` counts as finished. The caller has
    /// verified the log only up to that message, so later positions may hold different messages now.
    pub(crate) fn truncate_to_anchor(&mut self, confirmed: Option<Anchor>) {
        self.event("narrowed", |this| drop(this.uncover_after(confirmed)));
    }

    pub(super) fn add_anchors(&mut self, seen: &[Anchor]) {
        let row = &mut self.row;
        let all = &mut row.evidence.earlier_anchors;
        all.extend(row.anchor.iter().chain(seen));
        thin_anchors(all);
        row.anchor = all.pop();
        row.checked_anchor = row.checked_anchor.or(row.anchor);
    }

    fn drop_deleted_anchors(
        &mut self,
        observation: &PartitionObservation<'_>,
        confirmed: Option<Anchor>,
        has_older_messages: bool,
    ) {
        let (floor, delivered_until) = (observation.progress.floor, observation.progress.delivered_until);
        let unsurveyed_from = self.row.unsurveyed.iter().map(|unsurveyed| unsurveyed.positions.start);
        self.row.accountable_from = unsurveyed_from
            .fold(self.row.next, u64::min)
            .max(self.row.accountable_from);
        let uncovered = self.uncover_after(confirmed);
        let first = uncovered.iter().next().map(|first| first.start);
        // We no longer count the `uncovered` positions as finished. Queue them for the survey, which marks each message
        // with a record as finished again. If the broker has deleted all finished messages, as a work queue does, there
        // is nothing to read there, so start at the floor.
        let start = if has_older_messages {
            first.unwrap_or(u64::MAX).min(self.row.next)
        } else {
            floor
        };
        // After a clean stop, the messages from the floor on have no old records that a purge could have deleted.
        let since = if !has_older_messages && observation.follows_clean_stop(&self.row) {
            observation.now
        } else {
            self.row.complete_at
        };
        self.row
            .add_unsurveyed(start..end_of(&uncovered).max(delivered_until), since);
        self.row.passed.end = self.row.passed.end.max(floor);
        self.row.evidence.unrecognized_until = delivered_until;
        if has_older_messages && first.is_some() {
            self.reports.push(Report::Warning(Warning::AnchorsDeleted));
        }
    }

    /// Restarts the checkpoint at the [floor](crate::broker::LogProgress::floor), after the log was replaced or
    /// truncated. The log is unchanged up to the message `confirmed`, so the checkpoint keeps its finished positions up
    /// to there.
    ///
    /// Later positions may already be acked, but we cannot tell whether our consumers processed the messages that are
    /// there now. The [survey](crate::checkpoints::scan::Survey) marks such a message as finished if it has a record.
    /// If it has none, we do not rerun it.
    pub(super) fn restart_in_new_log(
        &mut self,
        observation: &PartitionObservation<'_>,
        confirmed: Option<Anchor>,
        log_end: u64,
    ) {
        let (cut, exclusive_from) = (position_after(confirmed), observation.exclusive_from());
        let unsurveyed = self.row.unsurveyed.take();
        self.uncover_after(confirmed);
        self.clear_ack_evidence();
        let row = &mut self.row;
        row.left_out.truncate(cut);
        row.evidence.unrecognized_until = 0;
        row.accountable_from = row.accountable_from.min(cut);
        row.passed.end = row.passed.end.max(observation.progress.floor);
        if let Some(unsurveyed) = unsurveyed {
            row.add_unsurveyed(
                unsurveyed.positions.start..unsurveyed.positions.end.min(cut),
                unsurveyed.since,
            );
        }
        row.add_unsurveyed(row.next.min(cut)..log_end.max(exclusive_from), row.complete_at);
        let mut unexplained = row.next.min(cut).max(observation.progress.since.unwrap_or(0));
        // `unexplained` is where the survey starts looking for acked messages whose records were lost. If an earlier
        // survey is unfinished, include its range. The new log may still have those messages, and their loss would
        // otherwise go unreported.
        if let Some(previous) = &row.evidence.unexplained {
            unexplained = unexplained.min(previous.positions.start);
        }
        // After a database restore, we look for lost commits only from `next` on. Other processes may still commit any
        // message from the floor on, so `next` must not start any higher.
        row.next = observation.progress.floor;
        row.reread_from = exclusive_from;
        row.since = observation.progress.since;
        row.reached = row.reached.max(exclusive_from);
        row.tenure.clone_from(&observation.progress.tenure);
        row.renew_generation();
        self.set_unexplained(unexplained..exclusive_from, false);
        self.limit_doubt_to(log_end.max(observation.held_until));
    }

    /// Cuts the checkpoint back so that no position after the message `confirmed` counts as finished. Returns the
    /// positions that were removed.
    ///
    /// We do not know whether the log still has the same messages at those positions. We therefore mark them as
    /// [in doubt](super::ReplayStatus::InDoubt), rather than treating them as new.
    pub(super) fn uncover_after(&mut self, confirmed: Option<Anchor>) -> Ranges {
        let (row, cut) = (&mut self.row, position_after(confirmed));
        let mut uncovered = row.finished.clone();
        uncovered.remove(Some(0..cut));
        row.finished.truncate(cut);
        if let Some(first) = uncovered.iter().next() {
            row.passed = row.passed.start.min(first.start)..row.passed.end.max(end_of(&uncovered));
        }
        for former in row.former.iter_mut().filter(|former| cut < former.recognized_until) {
            former.recognized_until = cut;
            former.is_complete = false;
        }
        row.evidence.earlier_anchors.retain(|anchor| anchor.position + 1 < cut);
        row.anchor = confirmed;
        row.checked_anchor = confirmed;
        uncovered
    }

    /// Stops treating positions at or above `end` as [in doubt](super::ReplayStatus::InDoubt). Used when the log ends
    /// at `end`, so that any message that appears there later must be new.
    pub(super) fn limit_doubt_to(&mut self, end: u64) {
        let row = &mut self.row;
        row.passed = row.passed.start.min(end)..row.passed.end.min(end);
        row.evidence.doubted_until = row.evidence.doubted_until.min(end);
        row.evidence.wiped_until = row.evidence.wiped_until.min(end);
        for former in &mut row.former {
            former.finished.truncate(end);
        }
    }
}
