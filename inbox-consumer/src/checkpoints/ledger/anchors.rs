//! Updates a checkpoint after checking whether the broker's log has been truncated, compacted or recreated.
//!
//! We recognize a log by its *anchors*, a few past messages whose position, id and publish time the checkpoint stores.
//! They lie at exponentially growing distances from the newest. If the log still has an anchor's message, we assume
//! that the earlier positions are unchanged too.

use std::mem;

use inbox_core::Checkpoint;
use inbox_core::operators::{Anchor, Ranges};

use super::observation::PartitionObservation;
use super::replay_status::end_of;
use super::report::{Report, Warning};
use super::row::Ledger;

/// How many of the newest anchors (sample messages by which we recognize the log) we always keep, however close
/// together they are. If compaction deletes the last few messages, one of these may survive, so that we can still trust
/// most of the checkpoint.
const RECENT_ANCHORS: usize = 4;

/// Whether the broker's log is still the one that a checkpoint describes. We find out by looking up the checkpoint's
/// anchors, a few past messages whose positions and ids it stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogMatch {
    /// The log looks unchanged. We recognize a log by its anchors, a few past messages whose positions and ids the
    /// checkpoint stores. The newest anchor is still there and no older one that we compared has a different message,
    /// or there are no anchors to compare.
    Same,
    /// The broker has deleted the newest of the sample messages (anchors) by which we recognize the log, as compaction
    /// or a work queue does. We found no different message in the place of any anchor.
    AnchorsDeleted {
        /// The newest of the checkpoint's sample messages that the log still has.
        confirmed: Option<Anchor>,
        /// Whether the log may still have any message that the group has finished.
        has_older_messages: bool,
    },
    /// The log is empty, although the subscription has moved past the messages that the checkpoint remembers. Either
    /// all messages were deleted, or the server started without its data files and the old log may come back.
    Empty,
    /// The log has different messages where the checkpoint expects its sample messages (anchors), or ends before them.
    /// Either the log was recreated or truncated, or the consumer now derives message ids differently.
    Diverged {
        confirmed: Option<Anchor>,
        log_end: u64,
        /// The newest message that has the position and publish time that the checkpoint expects, but a different id.
        /// It suggests that the consumer now [derives ids differently](super::other_ids).
        with_other_id: Option<Anchor>,
    },
}

impl LogMatch {
    /// Returns the position from which the log may hold different messages than the checkpoint describes. That is just
    /// after the newest of the checkpoint's sample messages (anchors) that we found in the log.
    pub(crate) fn recognized_until(self, checkpoint: &Checkpoint) -> u64 {
        position_after(self.confirmed_anchor(checkpoint))
    }

    /// Returns the newest of the checkpoint's anchors (sample messages that identify the log) that the log still has.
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

/// Sorts `anchors`, the sample messages by which we recognize a log, and thins them to a logarithmic number.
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
    /// Updates the checkpoint after its sample messages (anchors) were looked up in the log. Positions above the newest
    /// one that still matches stop counting as finished, because they may hold different messages now.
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

    /// Stores `seen` messages as anchors, the samples by which we recognize the log later. The caller must know that
    /// they come from the log that the checkpoint describes, for example by verifying the existing anchors after
    /// reading `seen`.
    pub(crate) fn on_anchors_seen(&mut self, seen: &[Anchor]) {
        self.event("anchored", |this| this.add_anchors(seen));
    }

    /// Handles a log that has no message just below the broker's committed offset (`floor`). The log may have been
    /// truncated and may reuse those positions, so their acks no longer prove that the messages there are finished. A
    /// background scan must look up the records instead.
    pub(crate) fn on_floor_not_found(&mut self, observation: &PartitionObservation<'_>) {
        self.event("floor not found", |this| {
            let (row, floor) = (&mut this.row, observation.progress.floor);
            row.add_unsurveyed(row.next.max(row.evidence.unrecognized_until)..floor, row.complete_at);
            row.evidence.unrecognized_until = row.evidence.unrecognized_until.max(floor);
        });
    }

    /// Stops counting positions as finished above `confirmed`, the newest of the checkpoint's sample messages that the
    /// log still has. Later positions may hold different messages now.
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
        // Have the background scan recheck the positions that we no longer count as finished. If the log has no older
        // messages, as in a work queue that deletes each message on ack, there is nothing to scan below the committed
        // offset.
        let start = if has_older_messages {
            first.unwrap_or(u64::MAX).min(self.row.next)
        } else {
            floor
        };
        self.row
            .add_unsurveyed(start..end_of(&uncovered).max(delivered_until), self.row.complete_at);
        self.row.passed.end = self.row.passed.end.max(floor);
        self.row.evidence.unrecognized_until = delivered_until;
        if has_older_messages && first.is_some() {
            self.reports.push(Report::Warning(Warning::AnchorsDeleted));
        }
    }

    /// Restarts the checkpoint at the broker's committed offset after the log was replaced or truncated. Positions stay
    /// finished only up to `confirmed`, the newest sample message that the log still has.
    ///
    /// We do not know who acked the later positions in the new log. A background scan looks up their records, but they
    /// are never reprocessed.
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
        // Keep the range that the background scan had yet to check for lost records before the log changed. The new log
        // may still have those messages, and dropping the range would leave their loss unreported.
        if let Some(previous) = &row.evidence.unexplained {
            unexplained = unexplained.min(previous.positions.start);
        }
        // Restart `next` at the broker's committed offset, not beyond it. Other processes may still commit the messages
        // from there on. If a restore loses those commits, we notice only if `next` is behind the acks.
        row.next = observation.progress.floor;
        row.reread_from = exclusive_from;
        row.since = observation.progress.since;
        row.reached = row.reached.max(exclusive_from);
        row.tenure.clone_from(&observation.progress.tenure);
        row.renew_generation();
        self.set_unexplained(unexplained..exclusive_from, false);
        self.limit_doubt_to(log_end.max(observation.held_until));
    }

    /// Cuts the checkpoint back to `confirmed`, the newest of its sample messages (anchors) that we still trust.
    /// Returns the later positions that were finished. They now count as possibly processed rather than new, because
    /// the log may still have the same messages there.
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

    /// Stops treating positions at or above `end` as possibly processed. Used when the log ends at `end`, so that any
    /// message that appears there later must be new.
    pub(super) fn limit_doubt_to(&mut self, end: u64) {
        let row = &mut self.row;
        row.passed = row.passed.start.min(end)..row.passed.end.min(end);
        for former in &mut row.former {
            former.finished.truncate(end);
        }
    }
}
