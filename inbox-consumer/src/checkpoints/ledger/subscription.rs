//! The events of the subscription: a [`ObservationWindow`] begins, and the broker's floor moves on.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::for_consumers::{Numbers, Rereadable};
use inbox_core::operators::Ranges;

use super::observation::{PartitionKind, PartitionObservation, SubscriptionMove};
use super::replay_status::{end_of, in_doubt_until};
use super::report::{Report, Warning};
use super::row::Ledger;
use super::window::{LIVENESS_INTERVAL, ObservationWindow};

/// This limit keeps the row small. What does not fit is read from the log.
const MAX_ACKED_RANGES: usize = 500;

/// What a new track finds in the log and in the databases.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowStart {
    /// `None` if the broker was not asked.
    pub(crate) log_end: Option<u64>,
    /// No record was deleted since this time.
    pub(crate) kept_since: Option<SystemTime>,
    /// Another shard may have processed the messages below this position.
    pub(crate) passed_elsewhere: u64,
}

impl Ledger {
    /// A process begins to watch the partition. Brings the checkpoint into line with the subscription, and opens it.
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
                // Waiting deliveries may be a replay of a log that is gone.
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

    /// Returns whether a track that has just begun has found nothing to check or to report, so that new deliveries may pass
    /// before the log is recognized.
    pub(crate) fn has_nothing_to_check(&self, observation: &PartitionObservation<'_>) -> bool {
        let floor = observation.progress.floor;
        self.reports.is_empty() && floor <= self.row.next && in_doubt_until(&self.row) <= floor
    }

    /// Their records may be gone when the broker delivers them again.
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

    /// A truncation just after the anchor would go unnoticed.
    fn uncover_unrecognized(&mut self) {
        let row = &mut self.row;
        let unrecognized = row.recognized_until()..end_of(&row.finished);
        row.finished.truncate(unrecognized.start);
        row.add_unsurveyed(unrecognized, row.complete_at);
    }

    /// Decides where the gap begins, and which part of it may be processed again. With `next` at 100, and the floor at 300:
    ///
    /// 1. Nobody has moved the subscription. The gap is 100 to 299, and may be processed again.
    /// 2. It was moved to 200. The gap begins there, and 100 to 199 are left to a survey.
    /// 3. It was moved to 50. The gap begins there, but a message below 100 without a record was left out before, and stays so.
    /// 4. It was moved, and the broker does not say where to. The gap is only reported.
    fn follow_moves(&mut self, observation: &PartitionObservation<'_>, has_other_filter: bool) {
        let (row, progress, exclusive_from) = (&mut self.row, observation.progress, observation.exclusive_from());
        let rereadable_from = match row.rereadable() {
            Rereadable::From(position) => position.min(exclusive_from),
            Rereadable::Nothing => exclusive_from,
        };
        if row.rereadable() == Rereadable::Nothing && row.next < progress.floor {
            self.reports.push(Report::Warning(Warning::ShardsChanged));
        }
        // A rewind to where the subscription has begun shows only in its tenure, and its first deliveries may be under way.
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
        // After a rewind, each shard gets earlier messages too.
        for position in row.shards_since.iter_mut().chain([&mut row.accountable_from]) {
            *position = row.next.min(*position);
        }
    }

    /// The broker shows no ack of this database before a move, or before another database's. But some of these messages may have
    /// records.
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

    /// Drops the evidence that belongs to an earlier run of the subscription.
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

    /// The broker's floor is where the look says. Follows it as far as that needs no scan.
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

    /// Passes the positions of which the database has lost nothing, unless a gap comes first.
    fn advance_over_watched(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let floor = observation.progress.floor;
        if !(window.watched_from..floor).contains(&self.row.next) {
            return;
        }
        let mut finished = Ranges::from_iter([window.own_acks(observation)]);
        // With numbers, the processes soon cover whole ranges together.
        if observation.kind == PartitionKind::Owned || observation.progress.is_over {
            finished.extend(window.acked.iter());
        }
        self.advance_and_cover(floor, finished);
    }

    /// Covers the unsurveyed positions whose deliveries have all gone to this database's processes.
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

    /// Adds what this process has seen to what the others have.
    fn merge_evidence(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let mut anchors = window.unwritten.anchors.clone();
        anchors.retain(|anchor| self.row.evidence.unrecognized_until <= anchor.position);
        self.add_anchors(&anchors);
        let evidence = &mut self.row.evidence;
        evidence.watched_from = Some(window.watched_from);
        evidence.numbers.merge(&window.unwritten.numbers);

        // The others know the rest from their own tracks, as long as one of them runs.
        let mut acked = window.acked.clone();
        if !observation.progress.is_over {
            acked.truncate(window.watched_from);
        }
        evidence.acked.extend(acked.iter());
        let overflow = evidence.acked.iter().nth(MAX_ACKED_RANGES);
        evidence.acked.remove(overflow.map(|range| range.start..u64::MAX));
    }

    /// Passes the start of a gap as far as it is known to be finished.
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

    /// Moves on to `end`, and covers the `finished` positions on the way. The others wait for more evidence.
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

    /// Notes how far purges may go, and closes the checkpoint after the last ack of a consumer that has stopped.
    fn update_open_state(&mut self, observation: &PartitionObservation<'_>, window: &mut ObservationWindow) {
        let (row, progress) = (&mut self.row, observation.progress);
        row.evidence.acked.remove(Some(0..row.next));
        row.evidence.is_named |= progress.own_since.is_some() && progress.floor <= row.next;
        row.passed.end = row.passed.end.max(progress.floor);
        row.reached = observation.dispatched_until().max(observation.held_until);
        // After a replay come the messages that were processed last, and that only their records may cover.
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
        // Whoever opens it may close it.
        if !row.is_open {
            row.tenure.clone_from(&progress.tenure);
        }
        row.is_open =
            !progress.is_over || row.next < observation.dispatched_until() || !row.evidence.sharers.is_empty();
        row.is_released = false;
    }

    /// Notes which processes may get deliveries of a shared partition at any moment.
    fn update_sharers(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let sharers = &mut self.row.evidence.sharers;
        let age = |time: SystemTime| observation.now.duration_since(time).unwrap_or_default();
        // One that is alone does not repeat itself, so its silence counts only since this one has joined.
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
