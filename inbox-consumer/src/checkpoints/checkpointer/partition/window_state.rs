//! [`WindowState`]: the per-partition state that is discarded when an observation window ends. Also decides when to
//! verify the checkpoint against the log.

use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;
use tokio::time::Instant;

use crate::checkpoints::evidence::verify_anchors;
use crate::checkpoints::ledger::{Ledger, LogMatch, ObservationWindow, PartitionObservation};
use crate::checkpoints::scan::{GapScanState, Survey};
use crate::checkpoints::servers::{Failure, LogReader};

/// How often to verify the checkpoint's anchors against the log when nothing else has triggered a verification.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// How often to check the log while purges are waiting for messages that have not been delivered yet. If the log loses
/// those messages, no anchor reveals it, and purges keep waiting until we see the log's new end.
const VERIFY_INTERVAL_WHILE_PURGES_WAIT: Duration = Duration::from_secs(60);

pub(super) struct WindowState {
    pub(super) window: ObservationWindow,
    /// When the anchors were last verified against the log. `None` if the fast path admitted deliveries without
    /// verifying them, in which case the checkpoint does not advance until they are.
    pub(super) anchors_verified_at: Option<Instant>,
    /// Whether the checkpoint had an anchor after our last update. If one appears later, another process may have
    /// written it with a different id source, so we verify it.
    pub(super) has_had_anchor: bool,
    pub(super) gap_scan: GapScanState,
    pub(super) survey: Option<Survey>,
}

/// The result of checking the log during an observation window.
pub(super) struct LogState {
    pub(super) log_match: LogMatch,
    before_floor: BeforeFloor,
    /// The end of the log, if we had to ask the broker for it.
    end: Option<u64>,
}

/// What the log has at the position just below the ack floor.
#[derive(Clone, Copy)]
enum BeforeFloor {
    NotRead,
    Message(Anchor),
    Missing,
}

impl WindowState {
    /// Returns whether the periodic verification of the checkpoint's anchors is due.
    pub(super) fn is_verification_due(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let interval = if awaits_deliveries(observation, row) {
            VERIFY_INTERVAL_WHILE_PURGES_WAIT
        } else {
            VERIFY_INTERVAL
        };
        self.anchors_verified_at.is_none_or(|time| time.elapsed() >= interval)
    }

    /// Returns whether we must verify the anchors against the log before the checkpoint marks more positions as
    /// finished.
    pub(super) fn needs_verification(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let has_new_acks = !self.window.anchors_to_check().is_empty() || row.next < observation.progress.floor;
        let has_surveyed = self.survey.as_ref().is_some_and(Survey::has_covered);
        let has_first_anchor = row.anchor.is_some() && !self.has_had_anchor;
        self.anchors_verified_at.is_none()
            || (self.window.is_shared(observation) && has_new_acks)
            || has_surveyed
            || has_first_anchor
    }

    pub(super) async fn probe_log(
        &mut self,
        log: &LogReader,
        observation: &PartitionObservation<'_>,
        row: &Checkpoint,
    ) -> Result<LogState, Failure> {
        let mut seen = Vec::new();
        let mut before_floor = BeforeFloor::NotRead;
        if self.window.is_shared(observation) {
            // The ack floor also passes messages that the filter excluded or that another process received. We have no
            // anchor for those, so read the message just below the floor.
            let floor = observation.progress.floor;
            if row.next.max(row.recognized_until()).max(self.window.seen_until()) < floor {
                let anchor = log.anchor_at(&row.partition, floor - 1).await?;
                before_floor = anchor.map_or(BeforeFloor::Missing, BeforeFloor::Message);
            }
            seen.extend(self.window.anchors_to_check());
            if let Some(survey) = &mut self.survey {
                seen.extend(survey.findings().anchors.last());
            }
        }
        let log_match = verify_anchors(log, row, &seen, observation.unacked()).await?;
        let mut end = None;
        if self.is_verification_due(observation, row) && awaits_deliveries(observation, row) {
            end = Some(log.end(&row.partition).await?);
        }
        Ok(LogState {
            log_match,
            before_floor,
            end,
        })
    }

    pub(super) fn apply_log_state(
        &mut self,
        log_state: &LogState,
        observation: &PartitionObservation<'_>,
        ledger: &mut Ledger,
    ) {
        ledger.on_anchors_verified(observation, log_state.log_match);
        match log_state.before_floor {
            _ if log_state.log_match != LogMatch::Same => self.survey = None,
            // Add no anchor at the floor while there is a gap. The gap scan takes an anchor as proof that the
            // checkpoint describes this log. An anchor that we have just read from the log would match even if the log
            // had been replaced, so only older anchors may justify a rerun.
            _ if ledger.gap(observation, &self.window).is_some() => {}
            BeforeFloor::Message(anchor) => ledger.on_anchors_seen(&[anchor]),
            BeforeFloor::Missing => ledger.on_floor_not_found(observation),
            BeforeFloor::NotRead => {}
        }
        if let Some(end) = log_state.end {
            ledger.on_log_end_seen(end);
        }
        // Warn about deleted anchors only on a window's first verification. A stream that keeps just the last message
        // per subject would otherwise cause a warning on every poll.
        if self.anchors_verified_at.is_some() {
            ledger.take_reports();
        }
    }
}

/// Returns whether purges are waiting for unsurveyed positions that the subscription has not reached yet.
fn awaits_deliveries(observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
    row.unsurveyed
        .iter()
        .any(|unsurveyed| observation.dispatched_until() < unsurveyed.positions.end)
}
