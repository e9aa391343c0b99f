//! The events of the subscription: a [`Track`] begins, and the broker's floor moves on.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::for_consumers::Numbers;
use inbox_core::operators::Ranges;

use super::look::Look;
use super::past::{doubtful_until, end_of};
use super::report::{Change, Report};
use super::row::Ledger;
use super::track::{LIVE, Track};

/// How [`Checkpoint::reread_from`](inbox_core::Checkpoint::reread_from) stores that the shards have changed since the last
/// track began. A message of the gap may have its effect in its former shard.
pub(super) const OTHER_SHARDS: u64 = u64::MAX;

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
            let (row, progress) = (&mut this.row, look.progress);
            row.passed.end = row.passed.end.max(start.passed_elsewhere);
            if row.is_released {
                // Their records may be gone when the broker delivers them again.
                let mut acked = row.evidence.acked.clone();
                acked.remove([0..row.evidence.unrecognized_until, row.recognized_until()..u64::MAX]);
                row.cover(&acked);
            }
            if let (None, Some(end)) = (row.anchor, start.log_end) {
                // Waiting deliveries may be a replay of a log that is gone.
                this.doubt_only_below(end.max(look.asked_until));
            }
            let has_other_filter = this.follow_filter(&progress.filter);
            // A truncation just after the anchor would go unnoticed.
            let unrecognized = this.row.recognized_until()..end_of(&this.row.finished);
            this.row.finished.truncate(unrecognized.start);
            this.row.add_unsurveyed(unrecognized, this.row.complete_at);
            this.spare_hidden_gap(look, start.log_end, start.kept_since);
            this.follow_moves(look, has_other_filter);

            if progress.floor < this.row.passed.end {
                this.row.evidence.replayed_until = this.row.passed.end;
            }

            let track = Track::new(look, &this.row);
            let (row, last_number) = (&mut this.row, progress.last_number.unwrap_or(0));
            if row.tenure != progress.tenure || Some(last_number) < row.evidence.numbers.last() {
                row.evidence.numbers = Numbers::default();
            }
            row.evidence.acked.truncate(row.recognized_until().max(look.frontier()));
            row.evidence.unrecognized_until = row.evidence.unrecognized_until.min(look.frontier());
            row.evidence.watched_from = None;
            row.since = progress.since;
            row.tenure.clone_from(&progress.tenure);
            track
        })
    }

    /// Returns whether a track that has just begun has found nothing to check or to report, so that new deliveries may pass
    /// before the log is recognized.
    pub(crate) fn is_plain(&self, look: &Look<'_>) -> bool {
        let floor = look.progress.floor;
        self.reports.is_empty() && floor <= self.row.next && doubtful_until(&self.row) <= floor
    }

    fn follow_filter(&mut self, filter: &str) -> bool {
        let (is_other, row) = (self.row.filter != filter, &mut self.row);
        if is_other {
            row.change_filter(filter);
            (row.evidence.acked, row.evidence.numbers) = Default::default();
            row.renew_generation();
            self.reports.push(Report::Change(Change::OtherFilter));
        }
        is_other
    }

    /// Decides where the gap begins, and which part of it may be processed again.
    fn follow_moves(&mut self, look: &Look<'_>, has_other_filter: bool) {
        let (row, progress, frontier) = (&mut self.row, look.progress, look.frontier());
        if row.reread_from == OTHER_SHARDS && row.next < progress.floor {
            self.reports.push(Report::Change(Change::OtherShards));
        }
        let has_moved = look.has_moved(row);
        let moved_to = progress.since.filter(|_| has_moved);
        // A rewind to where the subscription has begun shows only in its tenure, and its first deliveries may be under way.
        let rewound_to = progress.since.filter(|_| row.tenure != progress.tenure);
        let stopped_at = row
            .next
            .min(rewound_to.map_or(frontier, |since| since.max(progress.floor).min(frontier)));
        row.reread_from = match moved_to {
            _ if has_other_filter => frontier,
            Some(since) => since.max(stopped_at).max(row.reread_from.min(frontier)),
            None if has_moved => frontier,
            None => row.reread_from.min(frontier),
        };
        if let Some(positions) = moved_to
            .and_then(|since| since.checked_sub(row.next))
            .filter(|n| *n > 0)
        {
            self.reports.push(Report::Change(Change::MovedForward(positions)));
        }
        row.next = stopped_at.min(moved_to.unwrap_or(u64::MAX));
        // After a rewind, each shard gets earlier messages too.
        for position in row.shards_since.iter_mut().chain([&mut row.accountable_from]) {
            *position = row.next.min(*position);
        }
        // The broker shows no ack of this database there. But some of these messages may have records.
        let mut own_from = moved_to.unwrap_or(0).min(frontier);
        if row.evidence.is_named && own_from.max(row.next) < progress.foreign_until {
            own_from = progress.foreign_until;
            self.reports.push(Report::Change(Change::OtherDatabase));
        }
        row.add_unsurveyed(row.next..own_from, row.complete_at);
        row.next = row.next.max(own_from);
    }

    /// The broker's floor is where the look says. Follows it as far as that needs no scan.
    pub(crate) fn acked(&mut self, look: &Look<'_>, track: &mut Track, kept_since: Option<SystemTime>) {
        self.event("acked", |this| {
            let floor = look.progress.floor;
            this.pool(look, track);
            this.pass_known(floor, track);
            if (track.watched_from..floor).contains(&this.row.next) {
                let mut finished = Ranges::from_iter([track.own_acks(look)]);
                // With numbers, the processes soon cover whole ranges together.
                if look.progress.last_number.is_none() || look.progress.is_over {
                    finished.extend(track.acked.iter());
                }
                this.pass(floor, finished);
            }
            let unsurveyed = this.row.unsurveyed.as_ref().map_or(0..0, |left| left.positions.clone());
            for acks in track
                .acks_among(&this.row.evidence.numbers, !this.row.filter.is_empty())
                .iter()
            {
                let end = acks.end.min(unsurveyed.end).min(this.row.next);
                this.cover_recognized(acks.start.max(unsurveyed.start)..end);
            }
            this.row.trim_unsurveyed();
            this.doubt_unless_kept(kept_since);
            this.count_sharers(look, track);
            this.keep_open(look, track);
        });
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
        (self.row.next, self.row.rereads) = (end, 0);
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
