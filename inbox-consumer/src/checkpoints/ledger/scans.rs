//! The events of scans, which read the log and look for the records of its messages.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_core::operators::{Anchor, Ranges};

use super::look::Look;
use super::report::{Change, Reason, Report};
use super::row::Ledger;
use super::track::Track;

/// For this long after the last sign of another database's consumer, a gap may be its work.
const SHARED_FOR: Duration = Duration::from_secs(10 * 60);

/// After this many unfinished tries, a lost message may be what crashes the process.
const TRUSTED_REREADS: u32 = 2;

/// What a survey has found since its checkpoint was last written.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// It has looked at these positions.
    pub(crate) positions: Range<u64>,
    pub(crate) finished: Ranges,
    /// Messages that recognize these.
    pub(crate) anchors: Vec<Anchor>,
    pub(crate) left_out: Ranges,
    /// The messages of this shard, in their order.
    pub(crate) fates: Vec<(u64, Fate)>,
    /// Whether the broker keeps failing to return the next messages.
    pub(crate) is_blocked: bool,
}

/// What has happened to a message that the broker counts as acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It has a record.
    Explained,
    /// It has no record, and is older than the retention.
    Expired,
    /// It has no record, and may be old enough for a purge.
    Unknown,
    /// It has no record, and is too young for a purge.
    Missing,
}

impl Ledger {
    /// Returns the acknowledged positions that the database may have lost.
    pub(crate) fn gap(&self, look: &Look<'_>, track: &Track) -> Option<Range<u64>> {
        Some(self.row.next..look.progress.floor.min(track.watched_from)).filter(|gap| !gap.is_empty())
    }

    /// Returns whether a consumer has recently seen that another database gets messages of the subscription.
    pub(crate) fn is_shared_with_another_database(&self) -> bool {
        let shared_at = self.row.evidence.shared_at;
        shared_at.is_some_and(|time| self.row.complete_at < time + SHARED_FOR)
    }

    /// Each message of the gap below `end` has a record now. The log may end after the last one that was `seen`.
    pub(crate) fn gap_finished(&mut self, end: u64, seen: &[Anchor]) {
        self.event("gap finished", |this| {
            this.cover(this.row.next..seen.last().map_or(0, |last| last.position + 1));
            this.move_on_to(end);
            this.add_anchors(seen);
        });
    }

    /// The broker has deleted so many positions at the start of the gap.
    pub(crate) fn gap_deleted(&mut self, positions: u64) {
        self.event("gap deleted", |this| {
            this.report_unchecked(this.row.next, positions, Reason::Deleted);
        });
    }

    /// The gap is left to a survey up to `end`. From the `first` message without a record on, effects may be missing.
    pub(crate) fn gap_left(&mut self, end: u64, first: Option<(u64, Reason)>) {
        self.event("gap left", |this| {
            if let Some((first, reason)) = first {
                this.report_unchecked(first, end - first, reason);
            }
            this.row.add_unsurveyed(this.row.next..end, this.row.complete_at);
            this.move_on_to(end);
        });
    }

    /// Lost messages are about to run again. Tells the other consumers not to trust what they have seen, and returns whether
    /// one of these messages may have crashed a process.
    pub(crate) fn reread_began(&mut self) -> bool {
        self.event("reread began", |this| {
            this.row.rereads = this.row.rereads.saturating_add(1);
            this.row.renew_generation();
            this.row.rereads > TRUSTED_REREADS
        })
    }

    /// A survey has looked at more positions. The database has lost nothing from `watched_from` on, and no other
    /// database has received the `exclusive` positions.
    pub(crate) fn surveyed(&mut self, found: &Findings, watched_from: u64, exclusive: Range<u64>, now: SystemTime) {
        self.event("surveyed", |this| {
            let row = &mut this.row;
            row.left_out.extend(found.left_out.iter());
            row.left_out.remove(row.finished.iter());
            row.cover(&found.finished);
            if let Some(left) = (row.unsurveyed.as_mut()).filter(|left| found.positions.contains(&left.positions.start))
            {
                left.positions.start = found.positions.end;
            }
            row.trim_unsurveyed();
            this.add_anchors(&found.anchors);
            // After the log has lost anchors, a survey revisits positions that this database acked. Their records may
            // be purged by now, or a truncation may have put new messages there.
            let revisited = exclusive.start..exclusive.end.min(this.row.evidence.unrecognized_until);
            let (own, foreign): (Vec<_>, Vec<_>) = (found.fates.iter().copied())
                .filter(|(position, fate)| watched_from <= *position && matches!(fate, Fate::Unknown | Fate::Missing))
                .partition(|(position, _)| revisited.contains(position));
            if let Some(&(position, _)) = own.first() {
                this.reports.push(Report::Change(Change::Unprocessed { position }));
            }
            if let Some(&(position, _)) = foreign.first() {
                if !this.is_shared_with_another_database() {
                    this.reports.push(Report::Change(Change::OtherDatabase { position }));
                }
                this.row.evidence.shared_at = Some(now);
            }
            this.explain(&found.fates);
            if found.is_blocked {
                this.give_up_explaining();
            }
        });
    }

    /// Reports the positions that are under suspicion, because a damaged message can stop their survey for good.
    fn give_up_explaining(&mut self) {
        if let Some(left) = self.row.evidence.unexplained.take_if(|left| !left.may_be_purged) {
            let Range { start, end } = left.positions;
            self.report_unchecked(start, end - start, Reason::NoCheckpoint);
        }
    }

    /// Returns `Missing` only if nothing but a loss explains a fate, and `Unknown` if a later record would.
    fn weigh(&self, position: u64, fate: Fate, may_be_purged: bool) -> Fate {
        let first_finished = self.row.finished.iter().next().map(|first| first.start);
        let may_be_before_the_start = self.row.since.is_none() && first_finished.is_none_or(|first| position < first);
        match fate {
            Fate::Explained => Fate::Explained,
            _ if !may_be_purged => Fate::Missing,
            Fate::Expired => Fate::Explained,
            Fate::Missing if !may_be_before_the_start => Fate::Missing,
            Fate::Missing | Fate::Unknown => Fate::Unknown,
        }
    }

    /// Purges delete the oldest records, and a restore loses the newest. So a message that may be purged is explained by any
    /// later one that has a record.
    fn explain(&mut self, fates: &[(u64, Fate)]) {
        let Some(mut left) = self.row.evidence.unexplained.take() else {
            return;
        };
        let all = left.positions.clone();
        let mut is_certain = false;
        for &(position, fate) in fates.iter().filter(|(position, _)| all.contains(position)) {
            let fate = self.weigh(position, fate, left.may_be_purged);
            if fate == Fate::Explained {
                left.positions.start = position + 1;
                left.is_missing = false;
            } else if !left.is_missing {
                left.positions.start = position;
                left.is_missing = true;
            }
            if fate == Fate::Missing {
                is_certain = true;
                break;
            }
        }
        let is_surveyed = (self.row.unsurveyed.as_ref()).is_none_or(|rest| all.end <= rest.positions.start);
        let Range { start, end } = left.positions;
        if !is_certain && !is_surveyed && start < end {
            self.row.evidence.unexplained = Some(left);
        } else if left.is_missing {
            self.report_unchecked(start, end - start, Reason::NoCheckpoint);
        }
    }
}
