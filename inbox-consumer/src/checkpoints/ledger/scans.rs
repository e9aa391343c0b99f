//! The events of scans, which read the log and look for the records of its messages.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_core::operators::{Anchor, Ranges};

use super::observation::PartitionObservation;
use super::report::{Reason, Report, Warning};
use super::row::Ledger;
use super::window::ObservationWindow;

/// For this long after the last sign of another database's consumer, a gap may be its work.
const OTHER_DATABASE_TTL: Duration = Duration::from_secs(10 * 60);

/// After this many unfinished tries, a lost message may be what crashes the process.
const MAX_TRUSTED_REREADS: u32 = 2;

/// What a survey has found since its checkpoint was last written.
#[derive(Debug, Default)]
pub(crate) struct SurveyFindings {
    /// It has looked at these positions.
    pub(crate) positions: Range<u64>,
    pub(crate) finished: Ranges,
    /// Messages that recognize these.
    pub(crate) anchors: Vec<Anchor>,
    pub(crate) left_out: Ranges,
    /// The messages of this shard, in their order.
    pub(crate) statuses: Vec<(u64, RecordStatus)>,
    /// Whether the broker keeps failing to return the next messages.
    pub(crate) is_blocked: bool,
}

/// What has happened to a message that the broker counts as acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordStatus {
    /// It has a record.
    AccountedFor,
    /// It has no record, and is older than the retention.
    Expired,
    /// It has no record, and may be old enough for a purge.
    MaybePurged,
    /// It has no record, and is too young for a purge.
    Missing,
}

impl Ledger {
    /// Returns the acknowledged positions that the database may have lost.
    pub(crate) fn gap(&self, observation: &PartitionObservation<'_>, window: &ObservationWindow) -> Option<Range<u64>> {
        Some(self.row.next..observation.progress.floor.min(window.watched_from)).filter(|gap| !gap.is_empty())
    }

    /// Returns whether a consumer has recently seen that another database gets messages of the subscription.
    pub(crate) fn is_shared_with_another_database(&self) -> bool {
        let shared_at = self.row.evidence.shared_at;
        shared_at.is_some_and(|time| self.row.complete_at < time + OTHER_DATABASE_TTL)
    }

    /// Each message of the gap below `end` has a record now. The log may end after the last one that was `seen`.
    pub(crate) fn on_gap_finished(&mut self, end: u64, seen: &[Anchor]) {
        self.event("gap finished", |this| {
            this.cover(this.row.next..seen.last().map_or(0, |last| last.position + 1));
            this.advance_to(end);
            this.add_anchors(seen);
        });
    }

    /// The broker has deleted so many positions at the start of the gap.
    pub(crate) fn on_gap_deleted(&mut self, positions: u64) {
        self.event("gap deleted", |this| {
            this.report_unchecked(this.row.next, positions, Reason::Deleted);
        });
    }

    /// The gap is left to a survey up to `end`. From the `first` message without a record on, effects may be missing.
    pub(crate) fn defer_gap_to_survey(&mut self, end: u64, first: Option<(u64, Reason)>) {
        self.event("gap left", |this| {
            if let Some((first, reason)) = first {
                this.report_unchecked(first, end - first, reason);
            }
            this.row.add_unsurveyed(this.row.next..end, this.row.complete_at);
            this.advance_to(end);
        });
    }

    /// Lost messages are about to run again. Tells the other consumers not to trust what they have seen, and returns whether
    /// one of these messages may have crashed a process.
    pub(crate) fn on_reread_started(&mut self) -> bool {
        self.event("reread began", |this| {
            this.row.rereads = this.row.rereads.saturating_add(1);
            this.row.renew_generation();
            this.row.rereads > MAX_TRUSTED_REREADS
        })
    }

    /// A survey has looked at more positions. The database has lost nothing from `watched_from` on, and no other
    /// database has received the `exclusive` positions.
    pub(crate) fn on_surveyed(
        &mut self,
        findings: &SurveyFindings,
        watched_from: u64,
        exclusive: Range<u64>,
        now: SystemTime,
    ) {
        self.event("surveyed", |this| {
            let row = &mut this.row;
            row.left_out.extend(findings.left_out.iter());
            row.left_out.remove(row.finished.iter());
            row.cover(&findings.finished);
            if let Some(unsurveyed) =
                (row.unsurveyed.as_mut()).filter(|unsurveyed| findings.positions.contains(&unsurveyed.positions.start))
            {
                unsurveyed.positions.start = findings.positions.end;
            }
            row.trim_unsurveyed();
            this.add_anchors(&findings.anchors);
            // After the log has lost anchors, a survey revisits positions that this database acked. Their records may
            // be purged by now, or a truncation may have put new messages there.
            let revisited = exclusive.start..exclusive.end.min(this.row.evidence.unrecognized_until);
            let (own, foreign): (Vec<_>, Vec<_>) = (findings.statuses.iter().copied())
                .filter(|(position, status)| {
                    watched_from <= *position && matches!(status, RecordStatus::MaybePurged | RecordStatus::Missing)
                })
                .partition(|(position, _)| revisited.contains(position));
            if let Some(&(position, _)) = own.first() {
                this.reports.push(Report::Warning(Warning::Unprocessed { position }));
            }
            if let Some(&(position, _)) = foreign.first() {
                if !this.is_shared_with_another_database() {
                    this.reports.push(Report::Warning(Warning::OtherDatabase { position }));
                }
                this.row.evidence.shared_at = Some(now);
            }
            this.resolve_unexplained(&findings.statuses);
            if findings.is_blocked {
                this.report_unexplained();
            }
        });
    }

    /// Reports the positions that are under suspicion, because a damaged message can stop their survey for good.
    fn report_unexplained(&mut self) {
        if let Some(unexplained) = self
            .row
            .evidence
            .unexplained
            .take_if(|unexplained| !unexplained.may_be_purged)
        {
            let Range { start, end } = unexplained.positions;
            self.report_unchecked(start, end - start, Reason::NoCheckpoint);
        }
    }

    /// Returns `Missing` only if nothing but a loss explains a fate, and `MaybePurged` if a later record would.
    fn refine_status(&self, position: u64, status: RecordStatus, may_be_purged: bool) -> RecordStatus {
        let first_finished = self.row.finished.iter().next().map(|first| first.start);
        let may_predate_subscription = self.row.since.is_none() && first_finished.is_none_or(|first| position < first);
        match status {
            RecordStatus::AccountedFor => RecordStatus::AccountedFor,
            _ if !may_be_purged => RecordStatus::Missing,
            RecordStatus::Expired => RecordStatus::AccountedFor,
            RecordStatus::Missing if !may_predate_subscription => RecordStatus::Missing,
            RecordStatus::Missing | RecordStatus::MaybePurged => RecordStatus::MaybePurged,
        }
    }

    /// Purges delete the oldest records, and a restore loses the newest. So a message that may be purged is explained by any
    /// later one that has a record.
    fn resolve_unexplained(&mut self, statuses: &[(u64, RecordStatus)]) {
        let Some(mut unexplained) = self.row.evidence.unexplained.take() else {
            return;
        };
        let positions = unexplained.positions.clone();
        let mut is_certain = false;
        for &(position, status) in statuses.iter().filter(|(position, _)| positions.contains(position)) {
            let status = self.refine_status(position, status, unexplained.may_be_purged);
            if status == RecordStatus::AccountedFor {
                unexplained.positions.start = position + 1;
                unexplained.is_missing = false;
            } else if !unexplained.is_missing {
                unexplained.positions.start = position;
                unexplained.is_missing = true;
            }
            if status == RecordStatus::Missing {
                is_certain = true;
                break;
            }
        }
        let is_surveyed =
            (self.row.unsurveyed.as_ref()).is_none_or(|unsurveyed| positions.end <= unsurveyed.positions.start);
        let Range { start, end } = unexplained.positions;
        if !is_certain && !is_surveyed && start < end {
            self.row.evidence.unexplained = Some(unexplained);
        } else if unexplained.is_missing {
            self.report_unchecked(start, end - start, Reason::NoCheckpoint);
        }
    }
}
