//! The events of the subscription: a [`Track`] begins, and the broker's floor moves on.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::for_consumers::{Numbers, Rereadable};
use inbox_core::operators::Ranges;

use super::look::{Kind, Look, Move};
use super::past::{doubtful_until, end_of};
use super::report::{Change, Report};
use super::row::Ledger;
use super::track::{LIVE, Track};

/// This limit keeps the row small. What does not fit is read from the log.
const MOST_ACKED: usize = 500;

/// What a new track finds in the log and in the databases.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Start {
    /// `None` if the broker was not asked.
    pub(crate) log_end: Option<u64>,
    /// No record was deleted since this time.
    pub(crate) kept_since: Option<SystemTime>,
    /// Another shard may have processed the messages below this position.
    pub(crate) passed_elsewhere: u64,
}

impl Ledger {
    /// A process begins to watch the partition. Brings the checkpoint into line with the subscription, and opens it.
    pub(crate) fn began(&mut self, look: &Look<'_>, start: Start) -> Track {
        self.event("began", |this| {
            this.row.passed.end = this.row.passed.end.max(start.passed_elsewhere);
            if this.row.is_released {
                this.cover_known_acks();
            }
            if let (None, Some(end)) = (this.row.anchor, start.log_end) {
                // Waiting deliveries may be a replay of a log that is gone.
                this.doubt_only_below(end.max(look.asked_until));
            }
            let has_other_filter = this.row.filter != look.progress.filter;
            if has_other_filter {
                this.follow_filter(&look.progress.filter);
            }
            this.uncover_after_anchor();
            this.spare_hidden_gap(look, start.log_end, start.kept_since);
            this.follow_moves(look, has_other_filter);
            this.leave_others_acks_out(look);
            if look.progress.floor < this.row.passed.end {
                let evidence = &mut this.row.evidence;
                evidence.replayed_until = evidence.replayed_until.max(this.row.passed.end);
            }
            let track = Track::new(look, &this.row);
            this.adopt_tenure(look);
            track
        })
    }

    /// Returns whether a track that has just begun has found nothing to check or to report, so that new deliveries may pass
    /// before the log is recognized.
    pub(crate) fn is_plain(&self, look: &Look<'_>) -> bool {
        let floor = look.progress.floor;
        self.reports.is_empty() && floor <= self.row.next && doubtful_until(&self.row) <= floor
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
        self.forget_acks();
        self.row.renew_generation();
        self.reports.push(Report::Change(Change::OtherFilter));
    }

    /// A truncation just after the anchor would go unnoticed.
    fn uncover_after_anchor(&mut self) {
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
    fn follow_moves(&mut self, look: &Look<'_>, has_other_filter: bool) {
        let (row, progress, frontier) = (&mut self.row, look.progress, look.frontier());
        let rereadable_from = match row.rereadable() {
            Rereadable::From(position) => position.min(frontier),
            Rereadable::Nothing => frontier,
        };
        if row.rereadable() == Rereadable::Nothing && row.next < progress.floor {
            self.reports.push(Report::Change(Change::OtherShards));
        }
        // A rewind to where the subscription has begun shows only in its tenure, and its first deliveries may be under way.
        let rewound_to = (row.tenure != progress.tenure).then(|| progress.since.unwrap_or(0));
        let end = rewound_to.map_or(frontier, |since| since.max(progress.floor).min(frontier));
        let stopped_at = row.next.min(end);

        let moved = look.move_since(row);
        row.reread_from = match moved {
            _ if has_other_filter => frontier,
            Move::None => rereadable_from,
            Move::To(since) => since.max(stopped_at).max(rereadable_from),
            Move::Somewhere => frontier,
        };
        row.reached = row.reached.max(frontier).max(row.reread_from);
        let moved_to = match moved {
            Move::To(since) => Some(since),
            Move::None | Move::Somewhere => None,
        };
        if let Some(since) = moved_to.filter(|since| row.next < *since) {
            let (position, positions) = (row.next, since - row.next);
            self.reports
                .push(Report::Change(Change::MovedForward { position, positions }));
        }
        row.next = moved_to.map_or(stopped_at, |since| stopped_at.min(since));
        // After a rewind, each shard gets earlier messages too.
        for position in row.shards_since.iter_mut().chain([&mut row.accountable_from]) {
            *position = row.next.min(*position);
        }
    }

    /// The broker shows no ack of this database before a move, or before another database's. But some of these messages may have
    /// records.
    fn leave_others_acks_out(&mut self, look: &Look<'_>) {
        let row = &mut self.row;
        let mut own_from = match look.move_since(row) {
            Move::To(since) => since.min(look.frontier()),
            Move::None | Move::Somewhere => 0,
        };
        if row.evidence.is_named && own_from.max(row.next) < look.progress.foreign_until {
            own_from = look.progress.foreign_until;
            self.reports
                .push(Report::Change(Change::OtherDatabase { position: row.next }));
        }
        row.add_unsurveyed(row.next..own_from, row.complete_at);
        row.next = row.next.max(own_from);
    }

    /// Drops the evidence that belongs to an earlier run of the subscription.
    fn adopt_tenure(&mut self, look: &Look<'_>) {
        let (row, progress) = (&mut self.row, look.progress);
        let last_number = look.kind.last_number().unwrap_or(0);
        if row.tenure != progress.tenure || Some(last_number) < row.evidence.numbers.last() {
            row.evidence.numbers = Numbers::default();
        }
        row.evidence.acked.truncate(row.recognized_until().max(look.frontier()));
        row.evidence.unrecognized_until = row.evidence.unrecognized_until.min(look.frontier());
        row.evidence.watched_from = None;
        row.since = progress.since;
        row.tenure.clone_from(&progress.tenure);
    }

    /// The broker's floor is where the look says. Follows it as far as that needs no scan.
    pub(crate) fn acked(&mut self, look: &Look<'_>, track: &mut Track, kept_since: Option<SystemTime>) {
        self.event("acked", |this| {
            this.pool(look, track);
            this.pass_known(look.progress.floor, track);
            this.pass_watched(look, track);
            this.cover_numbered(track);
            this.row.trim_unsurveyed();
            this.doubt_unless_kept(kept_since);
            this.count_sharers(look, track);
            this.keep_open(look, track);
        });
    }

    /// Passes the positions of which the database has lost nothing, unless a gap comes first.
    fn pass_watched(&mut self, look: &Look<'_>, track: &Track) {
        let floor = look.progress.floor;
        if !(track.watched_from..floor).contains(&self.row.next) {
            return;
        }
        let mut finished = Ranges::from_iter([track.own_acks(look)]);
        // With numbers, the processes soon cover whole ranges together.
        if look.kind == Kind::Owned || look.progress.is_over {
            finished.extend(track.acked.iter());
        }
        self.pass(floor, finished);
    }

    /// Covers the unsurveyed positions whose deliveries have all gone to this database's processes.
    fn cover_numbered(&mut self, track: &Track) {
        let unsurveyed = self.row.unsurveyed.as_ref().map_or(0..0, |left| left.positions.clone());
        let has_filter = !self.row.filter.is_empty();
        let all_acks = track.acks_among(&self.row.evidence.numbers, has_filter);
        for acks in all_acks.iter() {
            let end = acks.end.min(unsurveyed.end).min(self.row.next);
            self.cover_recognized(acks.start.max(unsurveyed.start)..end);
        }
    }

    /// Adds what this process has seen to what the others have.
    fn pool(&mut self, look: &Look<'_>, track: &Track) {
        let mut anchors = track.unwritten.anchors.clone();
        anchors.retain(|anchor| self.row.evidence.unrecognized_until <= anchor.position);
        self.add_anchors(&anchors);
        let evidence = &mut self.row.evidence;
        evidence.watched_from = Some(track.watched_from);
        evidence.numbers.merge(&track.unwritten.numbers);

        // The others know the rest from their own tracks, as long as one of them runs.
        let mut acked = track.acked.clone();
        if !look.progress.is_over {
            acked.truncate(track.watched_from);
        }
        evidence.acked.extend(acked.iter());
        let too_far = evidence.acked.iter().nth(MOST_ACKED);
        evidence.acked.remove(too_far.map(|range| range.start..u64::MAX));
    }

    /// Passes the start of a gap as far as it is known to be finished.
    fn pass_known(&mut self, floor: u64, track: &Track) {
        while self.row.next < floor.min(track.watched_from) {
            let (row, next) = (&self.row, self.row.next);
            match (row.finished.around(next), row.evidence.acked.around(next)) {
                (Some(known), _) => self.row.next = known.end.min(floor),
                (None, Some(known)) => self.pass(known.end.min(floor), Ranges::from_iter([known])),
                (None, None) => break,
            }
        }
    }

    /// Moves on to `end`, and covers the `finished` positions on the way. The others wait for more evidence.
    fn pass(&mut self, end: u64, mut finished: Ranges) {
        let start = self.row.next.max(self.row.evidence.unrecognized_until);
        finished.remove([0..start, end..u64::MAX]);
        self.row.cover(&finished);
        let covered_until = self.row.finished.around(start).map_or(start, |covered| covered.end);
        self.row.add_unsurveyed(covered_until..end, self.row.complete_at);
        self.move_on_to(end);
    }

    fn cover_recognized(&mut self, positions: Range<u64>) {
        self.cover(positions.start.max(self.row.evidence.unrecognized_until)..positions.end);
    }

    /// Notes how far purges may go, and closes the checkpoint after the last ack of a consumer that has stopped.
    fn keep_open(&mut self, look: &Look<'_>, track: &mut Track) {
        let (row, progress) = (&mut self.row, look.progress);
        row.evidence.acked.remove(Some(0..row.next));
        row.evidence.is_named |= progress.own_since.is_some() && progress.floor <= row.next;
        row.passed.end = row.passed.end.max(progress.floor);
        row.reached = look.reach().max(look.asked_until);
        // After a replay come the messages that were processed last, and that only their records may cover.
        let is_replay = row.next < end_of(&row.finished);
        for milestone in [track.milestone, (look.reach(), look.now)] {
            track.milestone = milestone;
            if is_replay || row.next < milestone.0 {
                break;
            }
            row.complete_at = row.complete_at.max(milestone.1);
        }
        // Whoever opens it may close it.
        if !row.is_open {
            row.tenure.clone_from(&progress.tenure);
        }
        row.is_open = !progress.is_over || row.next < look.reach() || !row.evidence.sharers.is_empty();
        row.is_released = false;
    }

    /// Notes which processes may get deliveries of a shared partition at any moment.
    fn count_sharers(&mut self, look: &Look<'_>, track: &Track) {
        let sharers = &mut self.row.evidence.sharers;
        let age = |time: SystemTime| look.now.duration_since(time).unwrap_or_default();
        // One that is alone does not repeat itself, so its silence counts only since this one has joined.
        sharers.retain(|process, time| *process == look.process || age(track.began.max(*time)) < 2 * LIVE);
        let is_due = sharers
            .get(&look.process)
            .is_none_or(|time| sharers.len() > 1 && age(*time) >= LIVE / 2);
        if look.progress.is_over {
            sharers.remove(&look.process);
        } else if is_due && track.is_shared(look) {
            sharers.insert(look.process, look.now);
        }
    }
}
