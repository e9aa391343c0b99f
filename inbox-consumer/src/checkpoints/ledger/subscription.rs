//! Keeps a checkpoint in line with the broker's subscription. Reconciles the two when this process starts watching a
//! partition, and then advances the checkpoint as the broker confirms acks.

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
    /// Starts watching the partition, as after a process start, a rebalance or a failover. Reconciles the checkpoint
    /// with what happened while we were not watching: a crash, an offset reset, a filter change, or acks by consumers
    /// that use another database.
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
                // Any message that appears beyond the log's current end must be new. The exception is deliveries that
                // are already waiting for this update, which may be a replay from a log that no longer exists.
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
    /// deliveries can then go to the workers before we have verified that the log was not truncated or replaced.
    pub(crate) fn has_nothing_to_check(&self, observation: &PartitionObservation<'_>) -> bool {
        let floor = observation.progress.floor;
        self.reports.is_empty() && floor <= self.row.next && in_doubt_until(&self.row) <= floor
    }

    /// Marks the positions that this database's consumers acked beyond `next` as finished. Used when purges have
    /// stopped waiting for the checkpoint, so the records may be gone by the time the broker redelivers those messages.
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

    /// Stops counting positions as finished if they lie above the newest anchor, the last message by which we recognize
    /// the log. We could not detect a truncation there, and would skip the new messages that reuse those positions. A
    /// background scan checks them again.
    fn uncover_unrecognized(&mut self) {
        let row = &mut self.row;
        let unrecognized = row.recognized_until()..end_of(&row.finished);
        row.finished.truncate(unrecognized.start);
        row.add_unsurveyed(unrecognized, row.complete_at);
    }

    /// Decides which acked positions to check for lost commits, and which of them may be reprocessed. For example, with
    /// the checkpoint's `next` at 100 and the broker's committed offset at 300:
    ///
    /// 1. The subscription was not moved. We check 100 to 299, and may reprocess the lost messages.
    /// 2. It was moved forward to 200. We check from there, and leave 100 to 199 to a background scan that reprocesses
    ///    nothing.
    /// 3. It was rewound to 50. We check from there, but reprocess nothing below 100, because a message there without a
    ///    record was already left out before the rewind.
    /// 4. It was moved, and the broker does not say where to. We only report missing records.
    fn follow_moves(&mut self, observation: &PartitionObservation<'_>, has_other_filter: bool) {
        let (row, progress, exclusive_from) = (&mut self.row, observation.progress, observation.exclusive_from());
        let rereadable_from = match row.rereadable() {
            Rereadable::From(position) => position.min(exclusive_from),
            Rereadable::Nothing => exclusive_from,
        };
        if row.rereadable() == Rereadable::Nothing && row.next < progress.floor {
            self.reports.push(Report::Warning(Warning::ShardsChanged));
        }
        // A new `tenure` (the broker's epoch for the subscription) may be the only sign of a rewind, because rewinding
        // to the original start leaves `since` unchanged. The first replayed messages may already be in flight, so move
        // `next` back to the committed offset, not just to the end of those deliveries.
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
        // Each shard is responsible for its messages only from a certain position on. A rewind delivers earlier
        // messages to the shards too, so lower those positions.
        for position in row.shards_since.iter_mut().chain([&mut row.accountable_from]) {
            *position = row.next.min(*position);
        }
    }

    /// Advances `next` past positions that an operator skipped with an offset reset, or that consumers of another
    /// database acked. A missing record there is not a lost commit, so nothing is reprocessed. Some of the messages may
    /// still have records here, so a background scan looks for them.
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

    /// Stores the broker's current `tenure` in the checkpoint. That epoch changes whenever the subscription may have
    /// jumped, as in a rebalance or rewind, so we also drop what we knew about acks that may no longer hold.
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

    /// Advances the checkpoint toward the broker's committed offset, as far as is possible without reading the log.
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

    /// Advances `next` to the broker's committed offset if running consumers watched the database while all messages in
    /// between were processed. No restore or failover can then have lost their commits. Does nothing while earlier
    /// acked positions still need checking.
    fn advance_over_watched(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let floor = observation.progress.floor;
        if !(window.watched_from..floor).contains(&self.row.next) {
            return;
        }
        let mut finished = Ranges::from_iter([window.own_acks(observation)]);
        // When several processes share a partition (JetStream), each one acks scattered positions, which would fragment
        // `finished`. We add ours only at shutdown. Until then, the processes combine the broker's delivery sequence
        // numbers to prove whole ranges finished.
        if observation.kind == PartitionKind::Owned || observation.progress.is_over {
            finished.extend(window.acked.iter());
        }
        self.advance_and_cover(floor, finished);
    }

    /// Marks acked positions as finished if the broker's delivery sequence numbers prove that all their deliveries went
    /// to this database's consumers. That saves a background scan from looking up their records.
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

    /// Copies what this process has seen into the checkpoint, where the other processes can use it: its acks, the
    /// broker's sequence numbers of its deliveries, and anchors (sample messages that identify the log).
    fn merge_evidence(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let mut anchors = window.unwritten.anchors.clone();
        anchors.retain(|anchor| self.row.evidence.unrecognized_until <= anchor.position);
        self.add_anchors(&anchors);
        let evidence = &mut self.row.evidence;
        evidence.watched_from = Some(window.watched_from);
        evidence.numbers.merge(&window.unwritten.numbers);

        // Stored acks save other processes from checking those positions for lost commits. From `watched_from` on,
        // running processes already know that nothing was lost, so we store those acks only at shutdown.
        let mut acked = window.acked.clone();
        if !observation.progress.is_over {
            acked.truncate(window.watched_from);
        }
        evidence.acked.extend(acked.iter());
        let overflow = evidence.acked.iter().nth(MAX_ACKED_RANGES);
        evidence.acked.remove(overflow.map(|range| range.start..u64::MAX));
    }

    /// Shortens the range that must be scanned for lost commits. Advances `next` for as long as the checkpoint already
    /// lists the positions as finished, or as acked by this database's consumers.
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

    /// Advances `next` to `end`, and adds the given `finished` positions in between to the checkpoint. The other
    /// positions stay `unsurveyed` until we prove that our consumers acked them, or a background scan has looked up
    /// their records.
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

    /// Updates how far the checkpoint holds back purges. While `is_open` is set, purges measure the retention back from
    /// `complete_at`, which we advance here. We clear `is_open` once the last consumer has stopped and all deliveries
    /// are acked.
    fn update_open_state(&mut self, observation: &PartitionObservation<'_>, window: &mut ObservationWindow) {
        let (row, progress) = (&mut self.row, observation.progress);
        row.evidence.acked.remove(Some(0..row.next));
        row.evidence.is_named |= progress.own_since.is_some() && progress.floor <= row.next;
        row.passed.end = row.passed.end.max(progress.floor);
        row.reached = observation.dispatched_until().max(observation.held_until);
        // Keep holding back purges during a replay, by not advancing `complete_at`. The messages just after the
        // replayed range may have been processed before the rewind, and only their records prevent a second run.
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
        // When we resume a cleanly stopped checkpoint, mark it as ours by storing our `tenure` (assignment epoch). A
        // process that has lost the partition marks the checkpoint as stopped only if the stored tenure is its own.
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
        // Drop processes whose heartbeat has timed out, but count from when we joined at the earliest. A process that
        // is alone on the partition writes no heartbeats, so an old entry does not mean that it has died.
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
