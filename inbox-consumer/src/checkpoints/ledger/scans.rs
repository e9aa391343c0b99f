//! Applies the results of [gap](Ledger::gap) scans and [surveys](crate::checkpoints::scan::Survey) to a checkpoint.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_core::operators::{Anchor, Ranges};

use super::observation::PartitionObservation;
use super::report::{Reason, Report, Warning};
use super::row::Ledger;
use super::window::ObservationWindow;

/// How long we assume that consumers of another database share the subscription after we last saw a sign of them.
/// During that time, we report an acked message without a record instead of rerunning it, because the other database
/// may have processed it.
const OTHER_DATABASE_TTL: Duration = Duration::from_secs(10 * 60);

/// After this many unfinished attempts to reprocess the same lost messages, we suspect that one of them crashes the
/// process.
const MAX_TRUSTED_REREADS: u32 = 2;

/// Results of the [survey](crate::checkpoints::scan::Survey) that are not yet written to the checkpoint.
#[derive(Debug, Default)]
pub(crate) struct SurveyFindings {
    /// The positions that the survey has examined.
    pub(crate) positions: Range<u64>,
    pub(crate) finished: Ranges,
    /// Anchors for the messages that the survey read. They let us verify later that the log still has the same messages
    /// at the `finished` positions.
    pub(crate) anchors: Vec<Anchor>,
    pub(crate) left_out: Ranges,
    /// The position and status of each examined message that belongs to this shard, in log order.
    pub(crate) statuses: Vec<(u64, RecordStatus)>,
    /// Whether the survey is stuck, because reading its next messages has failed at least twice in a row.
    pub(crate) is_blocked: bool,
}

/// The result of looking up the record of an acked message during a [survey](crate::checkpoints::scan::Survey).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordStatus {
    /// The message needs no report, usually because it has a record or another shard confirms that it was processed.
    AccountedFor,
    /// The message has no record, and is older than the retention.
    Expired,
    /// The message has no record, and we cannot tell whether it is old enough to have been purged.
    MaybePurged,
    /// The message has no record, and is too recent to have been purged.
    Missing,
}

impl Ledger {
    /// Returns the *gap*: the acked positions whose commits a restore or failover may have lost without any consumer
    /// noticing. We read those messages from the log again, and look up their records.
    ///
    /// While a consumer runs, it polls the database and would notice a restore or failover. The gap runs from the
    /// checkpoint's `next` to where that polling began, or to the [floor](crate::broker::LogProgress::floor) if that is
    /// lower. For example, if `next` is 100 and we start at a floor of 300, the gap is 100..300.
    pub(crate) fn gap(&self, observation: &PartitionObservation<'_>, window: &ObservationWindow) -> Option<Range<u64>> {
        Some(self.row.next..observation.progress.floor.min(window.watched_from)).filter(|gap| !gap.is_empty())
    }

    /// Returns whether a consumer has recently seen messages of this subscription go to a consumer of another database.
    pub(crate) fn is_shared_with_another_database(&self) -> bool {
        let shared_at = self.row.evidence.shared_at;
        shared_at.is_some_and(|time| self.row.complete_at < time + OTHER_DATABASE_TTL)
    }

    /// Advances the checkpoint to `end`, after a scan of the [gap](Ledger::gap) has found or reprocessed every message
    /// up to there. `seen` identifies the scanned messages, in log order.
    pub(crate) fn on_gap_finished(&mut self, end: u64, seen: &[Anchor]) {
        self.event("gap finished", |this| {
            // Mark positions as finished only up to the last message that we saw. If the log ends there, new messages
            // will arrive at the remaining positions, and we must not skip them.
            this.cover(this.row.next..seen.last().map_or(0, |last| last.position + 1));
            this.advance_to(end);
            this.add_anchors(seen);
        });
    }

    /// Reports that the broker deleted some acked messages before we could check whether the database lost their
    /// commits. `positions` is the length of the deleted range, which starts at the checkpoint's `next`.
    pub(crate) fn on_gap_deleted(&mut self, positions: u64) {
        self.event("gap deleted", |this| {
            this.report_unchecked(this.row.next, positions, Reason::Deleted);
        });
    }

    /// Advances the checkpoint to `end` without reprocessing any message on the way. The
    /// [survey](crate::checkpoints::scan::Survey) later looks up the records of those messages.
    ///
    /// If we already know that one of the messages may be lost, `first` holds its position and our reason for not
    /// reprocessing it. We then report that effects may be missing from that position to `end`.
    pub(crate) fn defer_gap_to_survey(&mut self, end: u64, first: Option<(u64, Reason)>) {
        self.event("gap left", |this| {
            if let Some((first, reason)) = first {
                this.report_unchecked(first, end - first, reason);
            }
            this.row.add_unsurveyed(this.row.next..end, this.row.complete_at);
            this.advance_to(end);
        });
    }

    /// Counts an attempt to reprocess lost messages. Returns whether so many attempts were left unfinished that one of
    /// the messages may be crashing the process. No message at or above `doubted_until` is in doubt.
    pub(crate) fn on_reread_started(&mut self, doubted_until: u64) -> bool {
        self.event("reread began", |this| {
            this.row.evidence.doubted_until = this.row.evidence.doubted_until.max(doubted_until);
            this.row.rereads = this.row.rereads.saturating_add(1);
            // The database has lost commits, so other processes' view of the partition may be outdated. A new
            // `generation` token makes them check the partition again.
            this.row.renew_generation();
            this.row.rereads > MAX_TRUSTED_REREADS
        })
    }

    /// Merges the findings of the [survey](crate::checkpoints::scan::Survey) into the checkpoint. Reports acked
    /// messages that have no record.
    ///
    /// Two parameters help to explain a missing record:
    ///
    /// - `watched_from`: the database has lost no commit from this position on. If a record is missing there, a
    ///   consumer of another database probably acked the message.
    /// - `exclusive`: positions whose messages are known not to have gone to another database.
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
            // An acked message without a record usually went to another database. The exception is `revisited`:
            // positions that our own consumers acked, and that we are rescanning because the log may have changed
            // since. There, the record may have been purged by now, or a truncation may have put a new message at the
            // same position.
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

    /// Reports the acked messages that the [survey](crate::checkpoints::scan::Survey) has not checked for lost records
    /// yet. Called when the survey is stuck: a corrupt message can block it forever, and a loss would then go
    /// unreported.
    ///
    /// Reports nothing if the messages' records may simply have been purged.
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

    /// Decides whether a scanned message counts as lost. `status` is the result of looking up its record.
    /// `may_be_purged` says whether the group may have purged records for this part of the log. Returns:
    ///
    /// - `Missing` if the message counts as lost.
    /// - `MaybePurged` if the message counts as lost only if no later message has a record either.
    /// - `AccountedFor` if the message has a record, or is old enough for a purge to explain why it has none.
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

    /// Checks the positions that were acked before the checkpoint existed, and reports those whose records a restore
    /// may have lost.
    ///
    /// A record may also be missing because it was purged. The order tells the two apart: a purge deletes the oldest
    /// records, while a restore loses the newest. If message 10 has no record but message 20 has one, we assume a
    /// purge, provided that a purge is possible for message 10.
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
