//! [`WindowState`]: the per-partition state that we discard when the [window](ObservationWindow) ends. Also decides
//! when to check that the broker's log has not been replaced or truncated.

use std::time::Duration;

use inbox_core::Checkpoint;
use tokio::time::Instant;

use super::update::{ReadPermit, UpdateContext};
use crate::checkpoints::checkpointer::read_limiter::ReadKind;
use crate::checkpoints::checkpointer::start::ArchivedCheckpoints;
use crate::checkpoints::checkpointer::task_context::TaskContext;
use crate::checkpoints::evidence::{CommitTicket, verify_anchors};
use crate::checkpoints::ledger::{
    ArchiveReason, Ledger, LogMatch, ObservationWindow, PartitionObservation, SurveyFindings,
};
use crate::checkpoints::scan::{GapScanState, Survey};
use crate::checkpoints::servers::{Failure, LogReader};

/// How often to check that the broker's log has not been replaced or truncated, if nothing triggers that check sooner.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// How often to ask for the end of the log while purges are blocked until the group reaches a position that has not
/// been delivered yet.
///
/// Say that purges are blocked until position 500, and the log is then truncated to 400. Position 500 may never be
/// delivered, so purges stay blocked until we see the log's new end.
const VERIFY_INTERVAL_WHILE_PURGES_WAIT: Duration = Duration::from_secs(60);

pub(super) struct WindowState {
    pub(super) window: ObservationWindow,
    /// When we last checked that the broker's log has not been replaced or truncated. `None` if we postponed the first
    /// check in order to let deliveries through sooner. While this is `None`, the checkpoint does not advance.
    pub(super) anchors_verified_at: Option<Instant>,
    /// Whether the checkpoint had an anchor after our last update, to notice that another process has added the first.
    pub(super) has_had_anchor: bool,
    pub(super) gap_scan: GapScanState,
    pub(super) survey: Option<Survey>,
}

impl WindowState {
    /// Returns whether it is time for the periodic check that the log has not been replaced or truncated.
    fn is_verification_due(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let interval = if awaits_deliveries(observation, row) {
            VERIFY_INTERVAL_WHILE_PURGES_WAIT
        } else {
            VERIFY_INTERVAL
        };
        self.anchors_verified_at.is_none_or(|time| time.elapsed() >= interval)
    }

    /// Gets a permit to verify the log, if that is needed or due. Returns `None` if the update must start over.
    ///
    /// We verify before each read of a gap, because the broker client may learn of a replaced log only much later.
    pub(super) async fn read_permit<'c>(
        &self,
        ctx: &'c TaskContext<'_>,
        log: &LogReader,
        update: &UpdateContext<'_, '_>,
        row: &Checkpoint,
        has_gap: bool,
    ) -> Option<ReadPermit<'c>> {
        if has_gap || update.has_replays(log, row) || self.needs_verification(&update.observation, row) {
            let kind = if has_gap { ReadKind::Gap } else { ReadKind::Anchors };
            let permit = ReadPermit::acquire(ctx, update.urgency, kind).await;
            return (!matches!(permit, ReadPermit::NotAcquired)).then_some(permit);
        }
        if self.is_verification_due(&update.observation, row) {
            return Some(ReadPermit::try_acquire(ctx));
        }
        Some(ReadPermit::NotAcquired)
    }

    /// Returns whether we must verify the log before the checkpoint marks more positions as finished.
    fn needs_verification(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let has_new_acks = !self.window.anchors_to_check().is_empty() || row.next < observation.progress.floor;
        let has_surveyed = self.survey.as_ref().is_some_and(Survey::has_covered);
        // If the checkpoint has gained its first anchor since our last update, another process wrote it. We then reread
        // the anchor's message, to see whether that process derives the same ids as we do.
        let has_first_anchor = row.anchor.is_some() && !self.has_had_anchor;
        self.anchors_verified_at.is_none()
            || (self.window.is_shared(observation) && has_new_acks)
            || has_surveyed
            || has_first_anchor
    }

    /// Compares the log with the checkpoint, and applies the result unless the log has [diverged](LogMatch::Diverged).
    /// Returns `None` if the write of an archive loses its compare-and-swap.
    pub(super) async fn verify_log(
        &mut self,
        log: &LogReader,
        UpdateContext { poll, observation, .. }: &UpdateContext<'_, '_>,
        ledger: &mut Ledger,
    ) -> Result<Option<LogMatch>, Failure> {
        let (row, mut seen, mut last_acked) = (ledger.row(), Vec::new(), None);
        if self.window.is_shared(observation) {
            // We detect a truncation by storing the last acked message as an anchor, and checking later that the log
            // still has it. This process may never have received that message, because it went to another process or
            // the subscription's filter excluded it. In that case, read it from the log. It lies just below the floor.
            let floor = observation.progress.floor;
            if row.next.max(row.recognized_until()).max(self.window.seen_until()) < floor {
                last_acked = Some(log.anchor_at(&row.partition, floor - 1).await?);
            }
            seen.extend(self.window.anchors_to_check());
            if let Some(survey) = &mut self.survey {
                seen.extend(survey.findings().anchors.last());
            }
        }
        let log_match = verify_anchors(log, row, &seen, observation.unacked()).await?;
        if matches!(log_match, LogMatch::Diverged { .. }) {
            return Ok(Some(log_match));
        }
        let mut end = None;
        if self.is_verification_due(observation, row) && awaits_deliveries(observation, row) {
            end = Some(log.end(&row.partition).await?);
        }
        if log_match == LogMatch::Empty {
            let archives = ArchivedCheckpoints::of(&log.subscription, poll.stored(&row.partition));
            if !(archives.archive(poll, observation, ledger, ArchiveReason::LogChanged, None)).await? {
                return Ok(None);
            }
        }
        ledger.on_anchors_verified(observation, log_match);
        match last_acked {
            _ if log_match != LogMatch::Same => self.survey = None,
            // Before we rerun messages from a gap, we look up the anchor to make sure that the log was not replaced. An
            // anchor that we have only just read would pass that test even in a replaced log, so store none while there
            // is a gap.
            _ if ledger.gap(observation, &self.window).is_some() => {}
            Some(Some(anchor)) => ledger.on_anchors_seen(&[anchor]),
            Some(None) => ledger.on_floor_not_found(observation),
            None => {}
        }
        if let Some(end) = end {
            ledger.on_log_end_seen(end);
        }
        // The ledger queues a warning if the broker has deleted an anchor's message. Keep that warning only on our
        // first check of the log. A stream that retains just the last message per subject deletes messages all the
        // time, and would cause a warning on every poll.
        if self.anchors_verified_at.is_some() {
            ledger.take_reports();
        }
        Ok(Some(log_match))
    }

    /// Adds the findings of the survey and the new acks. Returns a ticket that is later than all their commits.
    pub(super) fn add_progress(
        &mut self,
        ctx: &TaskContext<'_>,
        update: &UpdateContext<'_, '_>,
        ledger: &mut Ledger,
    ) -> CommitTicket {
        let (UpdateContext { poll, observation, .. }, row) = (update, ledger.row());
        // An acked message without a record from `watched_from` on went to another database. But after a change of the
        // id source, messages below `reread_from` may have records under their old ids.
        let watched_from = self
            .window
            .watched_from
            .max(update.id_change.map_or(0, |_| row.reread_from));
        self.survey.take_if(|survey| survey.is_stale(row));
        let no_findings = SurveyFindings::default();
        let findings = self.survey.as_mut().map_or(&no_findings, Survey::findings);
        let exclusive = self.window.exclusive_positions(observation, row);
        ledger.on_surveyed(findings, watched_from, exclusive, observation.now);
        let has_covered = !findings.finished.is_empty();
        ledger.follow_acks(observation, &mut self.window, poll.kept_since_from_notes());
        if has_covered {
            ctx.seal.ticket()
        } else {
            poll.commit_ticket
        }
    }
}

/// Returns whether purges are blocked by messages that have not been delivered to us yet.
///
/// After a crash or a rewind, messages ahead of us may already have been processed. The checkpoint lists their
/// positions as [unsurveyed](Checkpoint::unsurveyed), which makes purges keep their records until the group has passed
/// those positions.
fn awaits_deliveries(observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
    row.unsurveyed
        .iter()
        .any(|unsurveyed| observation.dispatched_until() < unsurveyed.positions.end)
}
