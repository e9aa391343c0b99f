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

/// The maximum number of ranges of acked positions that a checkpoint stores, to keep the row small. Dropping a range is
/// safe: at worst, we have to read its messages from the broker and look up their records.
const MAX_ACKED_RANGES: usize = 500;

/// What we learned from the broker and the databases when we started observing a partition.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowStart {
    /// The end of the log, or `None` if we did not ask the broker.
    pub(crate) log_end: Option<u64>,
    /// No record has been purged since this time. `None` if that is unknown.
    pub(crate) kept_since: Option<SystemTime>,
    /// Messages below this position may already have been processed in another shard (database), so we cannot assume
    /// that they are new.
    pub(crate) passed_elsewhere: u64,
}

impl Ledger {
    /// Starts a [window](ObservationWindow), as after a process start, a rebalance or a failover. Reconciles the
    /// checkpoint with what happened while we were not watching: a crash, an offset reset, a filter change, or acks by
    /// consumers that use another database.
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
                // The checkpoint may list positions beyond the end of the log as in doubt. Clear that mark, because a
                // message that is published there later must be new.
                //
                // Keep the mark for deliveries that we have already received (below `held_until`). The log may have
                // been replaced since they arrived, so they could still be replays from the old log.
                this.limit_doubt_to(end.max(observation.held_until));
            }
            let has_other_filter = this.row.filter != observation.progress.filter;
            if has_other_filter {
                this.follow_filter(&observation.progress.filter);
            }
            this.uncover_unrecognized();
            this.protect_hidden_gap(observation, start.log_end, start.kept_since);
            if observation.may_be_rewound(&this.row) {
                this.set_new_since(0, start.kept_since);
            } else if this.row.evidence.new_since.is_none() {
                let from = if observation.follows_clean_stop(&this.row) {
                    this.row.next
                } else {
                    observation.exclusive_from()
                };
                this.set_new_since(from, start.kept_since);
            }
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

    /// Returns whether the checkpoint agrees with the broker, so that there is nothing to investigate:
    ///
    /// - There is nothing to report.
    /// - The broker has no acks that the checkpoint has not accounted for.
    /// - The broker is not about to redeliver messages that may have been processed before.
    pub(crate) fn has_nothing_to_check(&self, observation: &PartitionObservation<'_>) -> bool {
        let floor = observation.progress.floor;
        self.reports.is_empty() && floor <= self.row.next && in_doubt_until(&self.row) <= floor
    }

    /// Marks as finished the positions that the checkpoint lists as acked by this database's consumers.
    ///
    /// The broker may still redeliver those messages. Normally their records would catch the duplicates. Call this if
    /// the checkpoint was [released](inbox_core::Checkpoint::is_released), so the records may be gone.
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

    /// Removes the finished positions above the checkpoint's newest [anchor](inbox_core::operators::Anchor).
    ///
    /// Suppose that the anchor is at 90, and positions up to 99 are finished. If the log is truncated at 95, the anchor
    /// still matches, and we would skip the new messages at 95 to 99. We therefore drop 91 to 99, and let the
    /// [survey](crate::checkpoints::scan::Survey) look up their records.
    fn uncover_unrecognized(&mut self) {
        let row = &mut self.row;
        let unrecognized = row.recognized_until()..end_of(&row.finished);
        row.finished.truncate(unrecognized.start);
        row.add_unsurveyed(unrecognized, row.complete_at);
    }

    /// Adjusts the checkpoint to a possible offset reset. Decides where to start looking for acked messages that the
    /// database has lost, and which of those we may reprocess.
    ///
    /// For example, the checkpoint has accounted for the acks below 100, and the
    /// [floor](crate::broker::LogProgress::floor) is now 300:
    ///
    /// 1. No reset: we check 100 to 299, and may reprocess any lost message.
    /// 2. A reset forward to 200: we check 200 to 299. The reset skipped 100 to 199, so we do not reprocess those.
    /// 3. A reset back to 50: we check 50 to 299, but reprocess only from 100 on. If an earlier message has no record,
    ///    we had already moved past it before the reset.
    /// 4. A reset to an unknown position: any message may have been skipped on purpose, so we reprocess nothing and
    ///    only report missing records.
    fn follow_moves(&mut self, observation: &PartitionObservation<'_>, has_other_filter: bool) {
        let (row, progress, exclusive_from) = (&mut self.row, observation.progress, observation.exclusive_from());
        let rereadable_from = match row.rereadable() {
            Rereadable::From(position) => position.min(exclusive_from),
            Rereadable::Nothing => exclusive_from,
        };
        if row.rereadable() == Rereadable::Nothing && row.next < progress.floor {
            self.reports.push(Report::Warning(Warning::ShardsChanged));
        }
        // `since` is the position at which the subscription started or was last reset. A rewind to that same position
        // leaves `since` unchanged. It only changes `tenure`, so treat every new `tenure` as a possible rewind.
        let rewound_to = (row.tenure != progress.tenure).then(|| progress.since.unwrap_or(0));
        // After a rewind to 0, other clients may already have received 0 to 9 without acking them. `next` must then go
        // back to 0 rather than to 10.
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
        // A shard that was added at position 200 is responsible only for messages from 200 on. After a rewind to 50, it
        // receives earlier messages too, so lower its starting position to 50.
        for position in row.shards_since.iter_mut().chain([&mut row.accountable_from]) {
            *position = row.next.min(*position);
        }
    }

    /// Moves the checkpoint past positions that an operator skipped with an offset reset, or that consumers of another
    /// database acked. Those messages may have no record here, and we would otherwise reprocess them as lost.
    ///
    /// Some of the messages may have been processed here after all, so the [survey](crate::checkpoints::scan::Survey)
    /// looks up their records.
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

    /// Stores the broker's current [tenure](crate::broker::LogProgress::tenure) in the checkpoint. Also discards the
    /// stored information about earlier acks that a rebalance or rewind may have invalidated.
    fn adopt_tenure(&mut self, observation: &PartitionObservation<'_>) {
        let (row, progress) = (&mut self.row, observation.progress);
        let last_number = observation.kind.last_number().unwrap_or(0);
        if row.tenure != progress.tenure {
            row.evidence.watched_losses = Ranges::default();
        }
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

    /// Advances the checkpoint toward the [floor](crate::broker::LogProgress::floor), as far as is possible without
    /// reading the log.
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
            this.extend_doubt_if_purged(observation.progress.floor, kept_since);
            this.track_doubt(observation.progress.floor);
            this.update_sharers(observation, window);
            this.update_open_state(observation, window);
        });
    }

    /// Notes how far deliveries may be [in doubt](super::ReplayStatus::InDoubt), or that none can be. During a
    /// [gap](Ledger::gap), `complete_at` is outdated, so the next window still needs `new_since`.
    fn track_doubt(&mut self, floor: u64) {
        let (until, evidence) = (in_doubt_until(&self.row), &mut self.row.evidence);
        if floor < until {
            evidence.doubted_until = evidence.doubted_until.max(until);
        } else if floor <= self.row.next {
            evidence.new_since = None;
        }
    }

    /// Advances the checkpoint to the [floor](crate::broker::LogProgress::floor) in the normal case, in which there is
    /// no [gap](Ledger::gap).
    ///
    /// Messages from [`watched_from`](ObservationWindow::watched_from) on need no check for lost commits. Does
    /// nothing if the checkpoint has yet to pass older acks.
    fn advance_over_watched(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let floor = observation.progress.floor;
        if !(window.watched_from..floor).contains(&self.row.next) {
            return;
        }
        let mut finished = Ranges::from_iter([window.own_acks(observation)]);
        // If several processes share the partition (JetStream), our own acks are scattered, such as 1, 4 and 7. Adding
        // them would split `finished` into many tiny ranges, so we do that only when we stop reading the partition.
        // Normally, `cover_by_delivery_numbers` marks all processes' acks as one range instead.
        if observation.kind == PartitionKind::Owned || observation.progress.is_over {
            finished.extend(window.acked.iter());
        }
        self.advance_and_cover(floor, finished);
    }

    /// Marks acked positions as finished if only this database's consumers can have acked them. That saves looking up
    /// their records.
    ///
    /// The proof comes from the [delivery numbers](PartitionKind::Shared) that our consumers have stored in the
    /// checkpoint. See [`ObservationWindow::acks_proven_by`].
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

    /// Copies what this process has seen into the checkpoint, where the other processes can use it: its acks, its
    /// [delivery numbers](PartitionKind::Shared) and its [anchors](inbox_core::operators::Anchor).
    fn merge_evidence(&mut self, observation: &PartitionObservation<'_>, window: &ObservationWindow) {
        let mut anchors = window.unwritten.anchors.clone();
        anchors.retain(|anchor| self.row.evidence.unrecognized_until <= anchor.position);
        self.add_anchors(&anchors);
        let evidence = &mut self.row.evidence;
        evidence.watched_from = Some(window.watched_from);
        evidence.numbers.merge(&window.unwritten.numbers);

        // Acks that we store in the checkpoint tell other processes that the database still has those commits, which
        // saves them looking up the records. From position `watched_from` on, the running processes know that anyway,
        // because they have seen no restore or failover. We store those later acks only when we stop reading the
        // partition.
        let mut acked = window.acked.clone();
        if !observation.progress.is_over {
            acked.truncate(window.watched_from);
        }
        evidence.acked.extend(acked.iter());
        let overflow = evidence.acked.iter().nth(MAX_ACKED_RANGES);
        evidence.acked.remove(overflow.map(|range| range.start..u64::MAX));
    }

    /// Advances the checkpoint's position (`next`) over messages that it already lists as finished, or as acked by this
    /// database's consumers.
    ///
    /// We need not check those messages for lost commits. Each was listed after its commit, so a database that has this
    /// checkpoint has the commit too.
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

    /// Advances the checkpoint's position (`next`) to `end`. Of the positions that it passes, those in `finished` are
    /// marked as finished.
    ///
    /// The rest are acked too, but possibly by a consumer that uses another database. We queue them for the
    /// [survey](crate::checkpoints::scan::Survey), which looks up their records.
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

    /// Updates the two fields by which the checkpoint keeps purges from deleting records that it still needs:
    ///
    /// - `complete_at`: messages that the checkpoint has yet to pass were all delivered after this time.
    /// - `is_open`: while this is set, purges count the retention back from `complete_at` instead of from now. We clear
    ///   it once the last consumer has stopped and all deliveries are acked.
    fn update_open_state(&mut self, observation: &PartitionObservation<'_>, window: &mut ObservationWindow) {
        let (row, progress) = (&mut self.row, observation.progress);
        row.evidence.acked.remove(Some(0..row.next));
        row.evidence.watched_losses.remove(Some(0..row.next));
        row.evidence.is_named |= progress.own_since.is_some() && progress.floor <= row.next;
        row.passed.end = row.passed.end.max(progress.floor);
        row.reached = observation.dispatched_until().max(observation.held_until);
        // Advancing `complete_at` lets purges delete more records, which is unsafe during a replay. Suppose that the
        // checkpoint lists 0..300 as finished, workers have also processed 300..310, and the subscription is rewound to
        // 50. When the replay reaches 300..310, only their records prevent a second run.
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
        // If the last consumer stopped cleanly, claim the checkpoint by storing our `tenure`. When we stop, we make our
        // final write only if the checkpoint has our `tenure`, because any other value may belong to the partition's
        // next owner.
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
        // Drop processes whose heartbeat has timed out. A process that is alone on the partition does not refresh its
        // heartbeat, so it may look dead when we join. Give it a full timeout from when we joined (`started_at`).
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
