//! Starts observing a partition after a consumer start, a rebalance, a failover or any other interruption.

use std::mem;
use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::operators::Sharding;
use tokio::time::{Instant, timeout};

use super::window_state::WindowState;
use super::{GapResume, PartitionUpdater, ReadPermit, UpdateContext, UpdateOutcome};
use crate::checkpoints::checkpointer::read_limiter::ReadKind;
use crate::checkpoints::checkpointer::start::{ArchivedCheckpoints, first_anchor, first_checkpoint};
use crate::checkpoints::evidence::{has_other_id, verify_anchors};
use crate::checkpoints::ledger::{Ledger, LogMatch, ObservationWindow, PartitionKind, WindowStart, needs_log_end};
use crate::checkpoints::scan::GapScanState;
use crate::checkpoints::servers::Failure;

/// How long a partition's first deliveries may wait while we check whether the id source has changed since the
/// checkpoint was written.
const ID_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl<'s> PartitionUpdater<'_, 's> {
    /// Starts a new observation window, and stores the checkpoint as open so that purges keep the records of the
    /// messages that it does not cover yet.
    pub(super) async fn start_window(
        &mut self,
        update: &UpdateContext<'_, 's>,
        sharding: Sharding,
    ) -> Result<UpdateOutcome, Failure> {
        let (UpdateContext { poll, observation, .. }, log) = (update, self.log);
        let open = update
            .stored
            .filter(|row| row.is_open && observation.kind == PartitionKind::Owned);
        self.found_open_written_at = open.map(|row| row.written_at);
        let permit = ReadPermit::acquire(self.ctx, update.urgency, ReadKind::Anchors).await;
        if matches!(permit, ReadPermit::NotAcquired) {
            return Ok(UpdateOutcome::MoreWork);
        }
        let ledger = match update.stored {
            Some(stored) => Ledger::new(stored.clone()),
            None => first_checkpoint(log, self.ctx, poll, observation, sharding, self.has_had_checkpoint).await?,
        };
        // Fast path: if the held deliveries are all new and there is nothing to check, admit them before verifying the
        // anchors. Verification reads the log, which takes long after a rebalance of hundreds of partitions.
        if update.can_use_fast_path(log) && !self.has_other_ids(ledger.row()).await {
            let start = self.window_start(update, ledger.row()).await?;
            let mut fast_path = ledger.clone();
            update.anchor_first_delivery(log, &mut fast_path).await;
            let window = fast_path.start_window(observation, start);
            if fast_path.has_nothing_to_check(observation)
                && !window.was_released()
                && !update.has_replays(log, fast_path.row())
            {
                return self.open_checkpoint(update, fast_path, window, None).await;
            }
        }
        let log_match = verify_anchors(log, ledger.row(), &[], observation.unacked()).await?;
        self.start_verified_window(update, ledger, log_match).await
    }

    /// Returns whether this process derives different message ids than the checkpoint's anchor has. If so, the
    /// checkpoint must record the change before we process anything, or the partition's next owner would miss our
    /// records and rerun the messages.
    ///
    /// The first anchor whose message is found decides this for all partitions. Returns `false` if the check fails or
    /// times out.
    async fn has_other_ids(&self, row: &Checkpoint) -> bool {
        let Some(anchor) = row.anchor else { return false };
        let probe = || async { has_other_id(self.log, &self.name, anchor).await.ok_or(()) };
        // The timeout includes waiting for other partitions, which run this check one at a time.
        let result = timeout(ID_CHECK_TIMEOUT, self.ctx.has_other_ids.get_or_try_init(probe)).await;
        matches!(result, Ok(Ok(true)))
    }

    /// Starts a new observation window, given `log_match`, the result of comparing the checkpoint's anchors with the
    /// log.
    pub(super) async fn start_verified_window(
        &mut self,
        update: &UpdateContext<'_, 's>,
        mut ledger: Ledger,
        log_match: LogMatch,
    ) -> Result<UpdateOutcome, Failure> {
        let (UpdateContext { poll, observation, .. }, log) = (update, self.log);
        let is_same_log = log_match == LogMatch::Same;
        let mut archives = ArchivedCheckpoints::of(&log.subscription, poll.stored(&self.name));
        let has_followed = archives
            .follow_log(log, poll, observation, &mut ledger, log_match)
            .await?;
        if !has_followed {
            return Ok(UpdateOutcome::WriteConflict(None));
        }
        let mut start = self.window_start(update, ledger.row()).await?;
        if needs_log_end(observation, ledger.row()) {
            start.log_end = Some(log.end(&self.name).await?);
        }
        let window = ledger.start_window(observation, start);
        if ledger.row().anchor.is_none() && observation.progress.floor <= ledger.row().next {
            ledger.on_anchors_seen(first_anchor(log, ledger.row()).await?.as_slice());
            // Use a held delivery as the anchor only if the log is unchanged. If we have just found it replaced, the
            // delivery may come from the old log, and this poll does not yet include the archive that would reveal
            // that.
            if is_same_log {
                update.anchor_first_delivery(log, &mut ledger).await;
            }
        }
        let outcome = self
            .open_checkpoint(update, ledger, window, Some(Instant::now()))
            .await?;
        if !matches!(outcome, UpdateOutcome::WriteConflict(_)) {
            archives.clean_up(poll).await?;
        }
        Ok(outcome)
    }

    async fn window_start(&self, update: &UpdateContext<'_, 's>, row: &Checkpoint) -> Result<WindowStart, Failure> {
        Ok(WindowStart {
            log_end: None,
            passed_elsewhere: update.poll.peer_check.passed_until(&update.observation, row).await?,
            kept_since: update.poll.kept_since().await?,
        })
    }

    async fn open_checkpoint(
        &mut self,
        update: &UpdateContext<'_, 's>,
        mut ledger: Ledger,
        mut window: ObservationWindow,
        anchors_verified_at: Option<Instant>,
    ) -> Result<UpdateOutcome, Failure> {
        let before = ledger.row().clone();
        // Other shards may have started earlier and already acked messages. This checkpoint covers their positions too,
        // so include those acks, or it would have no anchor for them.
        window.observe(&update.observation, &before, mem::take(&mut self.outcomes));
        ledger.follow_acks(&update.observation, &mut window, update.poll.kept_since().await?);
        let is_written = self
            .write(update, &mut ledger, &before, update.poll.commit_ticket)
            .await?;
        if !is_written {
            return Ok(UpdateOutcome::WriteConflict(None));
        }
        self.has_had_checkpoint = true;
        self.failed_over_window = None;
        self.found_open_written_at = None;
        self.window_state = Some(WindowState {
            window,
            anchors_verified_at,
            has_had_anchor: false,
            gap_scan: GapScanState::default(),
            survey: None,
        });
        Ok(self.finish_update(update, ledger, GapResume::Immediately))
    }
}
