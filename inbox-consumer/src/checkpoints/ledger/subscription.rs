//! Keeps a checkpoint in line with the subscription: reconciles the two when an [`ObservationWindow`] starts, and then
//! follows the broker's ack floor.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::for_consumers::{Numbers, Rereadable};
use inbox_core::operators::Ranges;

use super::observation::{PartitionKind, PartitionObservation, SubscriptionMove};
use super::replay_status::{end_of, in_doubt_until};
use super::report::{Report, Warning};
use super::row::Ledger;
use super::window::{LIVENESS_INTERVAL, ObservationWindow};

/// The maximum number of acked ranges stored in a checkpoint, to keep the row small. Positions that do not fit are
/// checked by reading the log.
const MAX_ACKED_RANGES: usize = 500;

/// What we learned from the broker and the databases when we started observing a partition.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowStart {
    /// The end of the log, or `None` if we did not ask the broker.
    pub(crate) log_end: Option<u64>,
    /// No record has been purged since this time. `None` if that is unknown.
    pub(crate) kept_since: Option<SystemTime>,
    /// Another shard may have processed the messages below this position.
    pub(crate) passed_elsewhere: u64,
}

impl Ledger {
    /// Starts observing the partition, as after a start, a rebalance or a failover. Reconciles the checkpoint with what
    /// happened while we were not watching: a crash, a moved subscription, a changed filter, or acks by another
    /// database.
    pub(crate) fn start_window(
        &mut self,
        observation: &PartitionObservation<'_>,
        start: WindowStart,
    ) -> ObservationWindow {
        self.event("began", |this| {
            this.row.passed.end = this.row.passed.end.max(start.passed_elsewhere);
            if this.row.is_released {
                this.cover_known_acks();
            }
            if let (None, Some(end)) = (this.row.anchor, start.log_end) {
                // Positions beyond the log's end are new, except those of held deliveries, which may be a replay from a
                // log that no longer exists.
                this.limit_doubt_to(end.max(observation.held_until));
            }
            let has_other_filter = this.row.filter != observation.progress.filter;
            if has_other_filter {
                this.follow_filter(&observation.progress.filter);
            }
            this.uncover_unrecognized();
            this.protect_hidden_gap(observation, start.log_end, start.kept_since);
            this.follow_moves(observation, has_other_filter);
            this.exclude_foreign_acks(observation);
            if observation.progress.floor < this.row.passed.end {
                let evidence = &mut this.row.evidence;
                evidence.replayed_until = evidence.replayed_until.max(this.row.passed.end);
            }
            let window = ObservationWindow::new(observation, &this.row);
            this.adopt_tenure(observation);
            window
        })
    }

    /// Returns whether `start_window` found no acked messages to check, no possible replay and nothing to report. New
    /// deliveries can then be admitted before the checkpoint's anchors are verified against the log.
    pub(crate) fn has_nothing_to_check(&self, observation: &PartitionObservation<'_>) -> bool {
        let floor = observation.progress.floor;
        self.reports.is_empty() && floor <= self.row.next && in_doubt_until(&self.row) <= floor
    }

    /// Marks the positions that this database's consumers acked beyond `next` as finished. Used for a released
    /// checkpoint: purges have not waited for it, so the records may be gone by the time the broker redelivers those
    /// messages.
    fn cover_known_acks(&mut self) {
        let row = &mut self.row;
        let mut acked = row.evidence.acked.clone();
        acked.remove([0..row.evidence.unrecognized_until, row.recognized_until()..u64::MAX]);
        row.cover(&acked);
    }

    fn follow_filter(&mut self, filter: &str) {
        self.row.change_filter(filter);
        self.clear_ack_evidence();
        self.row.renew_generation();
        self.reports.push(Report::Warning(Warning::FilterChanged));
    }

    /// Moves finished positions above the newest anchor back to unsurveyed. If the log was truncated just after that
    /// anchor, the anchor would still match, and we would skip the new messages at those positions.
    fn uncover_unrecognized(&mut self) {
        let row = &mut self.row;
        let unrecognized = row.recognized_until()..end_of(&row.finished);
        row.finished.truncate(unrecognized.start);
        row.add_unsurveyed(unrecognized, row.complete_at);
    }

    /// Decides where the gap (the acked positions to check for lost commits) starts, and which part of it may be rerun.
    /// For example, with `next` at 100 and the ack floor at 300:
    ///
    /// 1. The subscription was not moved. The gap is 100 to 299, and its lost messages may be rerun.
    /// 2. It was moved forward to 200. The gap starts there, and 100 to 199 are left to a survey.
    /// 3. It was rewound to 50. The gap starts there, but a message below 100 without a record was left out before,
    ///    so it is not rerun.
    /// 4. It was moved, and the broker does not say where to. Missing records in the gap are only reported.
    fn follow_moves(&mut self, observation: &PartitionObservation<'_>, has_other_filter: bool) {
        let (row, progress, exclusive_from) = (&mut self.row, observation.progress, observation.exclusive_from());
        let rereadable_from = match row.rereadable() {
            Rereadable::From(position) => position.min(exclusive_from),
            Rereadable::Nothing => exclusive_from,
        };
        if row.rereadable() == Rereadable::Nothing && row.next < progress.floor {
            self.reports.push(Report::Warning(Warning::ShardsChanged));
        }
        // A rewind to the subscription's original start leaves `since` unchanged, and shows only as a new tenure
        // (broker epoch). Its first deliveries may already be in flight, so move `next` back to the ack floor rather
        // than to the end of those deliveries.
        let rewound_to = (row.tenure != progress.tenure).then(|| progress.since.unwrap_or(0));
        let end = rewound_to.map_or(exclusive_from, |since| since.max(progress.floor).min(exclusive_from));
        let stopped_at = row.next.min(end);

        let moved = observation.move_since(row);
        row.reread_from = match moved {
            _ if has_other_filter => exclusive_from,
            SubscriptionMove::None => rereadable_from,
            SubscriptionMove::To(since) => since.max(stopped_at).max(rereadable_from),
            SubscriptionMove::ToUnknown => exclusive_from,
        };
        row.reached = row.reached.max(exclusive_from).max(row.reread_from);
        let moved_to = match moved {
            SubscriptionMove::To(since) => Some(since),
            SubscriptionMove::None | SubscriptionMove::ToUnknown => None,
        };
        if let Some(since) = moved_to.filter(|since| row.next < *since) {
            let (position, positions) = (row.next, since - row.next);
            self.reports
                .push(Report::Warning(Warning::MovedForward { position, positions }));
        }
        row.next = moved_to.map_or(stopped_at, |since| stopped_at.min(since));
        // After a rewind, every shard also receives earlier messages, so lower the positions from which each shard is
        // responsible for them.
        for position in row.shards_since.iter_mut().chain([&mut row.accountable_from]) {
            *position = row.next.min(*position);
        }
    }

    /// Advances `next` past positions that an operator moved the subscription over, or that another database's
    /// consumers acked. Missing records there do not indicate lost commits, so nothing is rerun. Some of the messages
    /// may still have records here, so a survey checks them.
    fn exclude_foreign_acks(&mut self, observation: &PartitionObservation<'_>) {
        let row = &mut self.row;
        let mut own_from = match observation.move_since(row) {
            SubscriptionMove::To(since) => since.min(observation.exclusive_from()),
            SubscriptionMove::None | SubscriptionMove::ToUnknown => 0,
        };
        if row.evidence.is_named && own_from.max(row.next) < observation.progress.foreign_until {
            own_from = observation.progress.foreign_until;
            self.reports
                .push(Report::Warning(Warning::OtherDatabase { position: row.next }));
        }
        row.add_unsurveyed(row.next..own_from, row.complete_at);
        row.next = row.next.max(own_from);
    }

    /// Stores the broker's current tenure (its epoch for the subscription) in the checkpoint, and drops the ack
    /// evidence that may not hold in that tenure.
    fn adopt_tenure(&mut self, observation: &PartitionObservation<'_>) {
        let (row, progress) = (&mut self.row, observation.progress);
        let last_number = observation.kind.last_number().unwrap_or(0);
        if row.tenure != progress.tenure || Some(last_number) < row.evidence.numbers.last() {
            row.evidence.numbers = Numbers::default();
        }
        row.evidence
            .acked
            .truncate(row.recognized_until().max(observation.exclusive_from()));
        row.evidence.unrecognized_until = row.evidence.unrecognized_until.min(observation.exclusive_from());
        row.evidence.watched_from = None;
        row.since = progress.since;
        row.tenure.clone_from(&progress.tenure);
    }

    /// Advances the checkpoint toward the broker's ack floor, as far as is possible without reading the log.
    pub(crate) fn follow_acks(
        &mut self,
        observation: &PartitionObservation<'_>,
        window: &mut ObservationWindow,
        kept_since: Option<SystemTime>,
    ) {
        self.event("acked", |this| {
            this.merge_evidence(observation, window);
            this.advance_over_known(observation.progress.floor, window);
            this.advance_over_watched(observation, window);
            this.cover_by_delivery_numbers(window);
            this.row.trim_unsurveyed();
            this.extend_doubt_if_purged(kept_since);
            this.update_sharers(observation, window);
            this.update_open_state(observation, window);
        });
    }

    /// Advances `next` to the ack floor if we were watching the database for all positions in between, so that none of
    /// their commits can have been lost. Does nothing while an earlier gap is unchecked.
    fn advance_over_watched(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let floor = observation.progress.floor;
        if !(window.watched_from..floor).contains(&self.row.next) {
            return;
        }
        let mut finished = Ranges::from_iter([window.own_acks(observation)]);
        // On a shared partition, each process's acks are scattered. Leave them out until shutdown, because the merged
        // delivery numbers will soon cover whole ranges.
        if observation.kind == PartitionKind::Owned || observation.progress.is_over {
            finished.extend(window.acked.iter());
        }
        self.advance_and_cover(floor, finished);
    }

    /// Marks unsurveyed positions as finished if the delivery numbers prove that all their deliveries went to this
    /// database's consumers.
    fn cover_by_delivery_numbers(&mut self, window: &ObservationWindow) {
        let unsurveyed = self
            .row
            .unsurveyed
            .as_ref()
            .map_or(0..0, |unsurveyed| unsurveyed.positions.clone());
        let has_filter = !self.row.filter.is_empty();
        let all_acks = window.acks_proven_by(&self.row.evidence.numbers, has_filter);
        for acks in all_acks.iter() {
            let end = acks.end.min(unsurveyed.end).min(self.row.next);
            self.cover_recognized(acks.start.max(unsurveyed.start)..end);
        }
    }

    /// Merges this process's anchors, delivery numbers and acks into the checkpoint, where the other processes can use
    /// them.
    fn merge_evidence(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let mut anchors = window.unwritten.anchors.clone();
        anchors.retain(|anchor| self.row.evidence.unrecognized_until <= anchor.position);
        self.add_anchors(&anchors);
        let evidence = &mut self.row.evidence;
        evidence.watched_from = Some(window.watched_from);
        evidence.numbers.merge(&window.unwritten.numbers);

        // While we are running, store only the acks below `watched_from`. Later positions were watched without
        // interruption, so no running process needs our acks to rule out a loss there. At shutdown, store all of them.
        let mut acked = window.acked.clone();
        if !observation.progress.is_over {
            acked.truncate(window.watched_from);
        }
        evidence.acked.extend(acked.iter());
        let overflow = evidence.acked.iter().nth(MAX_ACKED_RANGES);
        evidence.acked.remove(overflow.map(|range| range.start..u64::MAX));
    }

    /// Advances `next` over the start of a gap for as long as the positions are already finished, or were acked by this
    /// database's consumers. Those positions need no scan.
    fn advance_over_known(&mut self, floor: u64, window: &ObservationWindow) {
        while self.row.next < floor.min(window.watched_from) {
            let (row, next) = (&self.row, self.row.next);
            match (row.finished.around(next), row.evidence.acked.around(next)) {
                (Some(known), _) => self.row.next = known.end.min(floor),
                (None, Some(known)) => self.advance_and_cover(known.end.min(floor), Ranges::from_iter([known])),
                (None, None) => break,
            }
        }
    }

    /// Advances `next` to `end` and covers the `finished` positions in between. The other positions become unsurveyed,
    /// until delivery numbers or a survey prove them finished.
    fn advance_and_cover(&mut self, end: u64, mut finished: Ranges) {
        let start = self.row.next.max(self.row.evidence.unrecognized_until);
        finished.remove([0..start, end..u64::MAX]);
        self.row.cover(&finished);
        let covered_until = self.row.finished.around(start).map_or(start, |covered| covered.end);
        self.row.add_unsurveyed(covered_until..end, self.row.complete_at);
        self.advance_to(end);
    }

    fn cover_recognized(&mut self, positions: Range<u64>) {
        self.cover(positions.start.max(self.row.evidence.unrecognized_until)..positions.end);
    }

    /// Advances `complete_at`, the time from which purges count back. Closes the checkpoint once the last consumer has
    /// stopped and all deliveries are acked.
    fn update_open_state(&mut self, observation: &PartitionObservation<'_>, window: &mut ObservationWindow) {
        let (row, progress) = (&mut self.row, observation.progress);
        row.evidence.acked.remove(Some(0..row.next));
        row.evidence.is_named |= progress.own_since.is_some() && progress.floor <= row.next;
        row.passed.end = row.passed.end.max(progress.floor);
        row.reached = observation.dispatched_until().max(observation.held_until);
        // Do not advance `complete_at` during a replay. The messages just after the replayed range may have been
        // processed before the rewind, and only their records prevent a second run, so purges must keep those.
        let is_replay = row.next < end_of(&row.finished);
        for candidate in [
            window.pending_complete_at,
            (observation.dispatched_until(), observation.now),
        ] {
            window.pending_complete_at = candidate;
            if is_replay || row.next < candidate.0 {
                break;
            }
            row.complete_at = row.complete_at.max(candidate.1);
        }
        // Store our tenure when we reopen a closed checkpoint. A process that has lost the partition closes the
        // checkpoint only if the tenure is its own.
        if !row.is_open {
            row.tenure.clone_from(&progress.tenure);
        }
        row.is_open =
            !progress.is_over || row.next < observation.dispatched_until() || !row.evidence.sharers.is_empty();
        row.is_released = false;
    }

    /// Maintains the checkpoint's list of running processes that share the partition. Adds or refreshes this process,
    /// removes it at shutdown, and drops processes that have stopped refreshing their entries.
    fn update_sharers(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let sharers = &mut self.row.evidence.sharers;
        let age = |time: SystemTime| observation.now.duration_since(time).unwrap_or_default();
        // A process that is alone does not refresh its entry, so an old entry does not mean that it has died. Measure
        // its silence from when we joined, at the earliest.
        sharers.retain(|process_id, time| {
            *process_id == observation.process_id || age(window.started_at.max(*time)) < 2 * LIVENESS_INTERVAL
        });
        let is_due = sharers
            .get(&observation.process_id)
            .is_none_or(|time| sharers.len() > 1 && age(*time) >= LIVENESS_INTERVAL / 2);
        if observation.progress.is_over {
            sharers.remove(&observation.process_id);
        } else if is_due && window.is_shared(observation) {
            sharers.insert(observation.process_id, observation.now);
        }
    }
}
