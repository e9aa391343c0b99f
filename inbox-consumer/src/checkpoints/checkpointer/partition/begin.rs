//! Starts a partition's [window](ObservationWindow) after a consumer start, a rebalance, a failover or any other
//! interruption.

use std::mem;
use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::operators::Sharding;
use tokio::time::{Instant, timeout};

use super::opened::Opened;
use super::update::{ReadPermit, UpdateContext};
use super::window_state::WindowState;
use super::{NextUpdate, PartitionUpdater, UpdateOutcome};
use crate::checkpoints::checkpointer::read_limiter::ReadKind;
use crate::checkpoints::checkpointer::start::{ArchivedCheckpoints, first_anchor, first_checkpoint};
use crate::checkpoints::evidence::{has_other_id, verify_anchors};
use crate::checkpoints::ledger::{Ledger, LogMatch, ObservationWindow, PartitionKind, WindowStart, needs_log_end};
use crate::checkpoints::scan::GapScanState;
use crate::checkpoints::servers::Failure;

/// How long a partition's first deliveries may wait while we check that this process has the same
/// [id source](crate::IdSource) as the process that wrote the checkpoint.
const ID_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl<'s> PartitionUpdater<'_, 's> {
    /// Starts a new [window](ObservationWindow), and marks the stored checkpoint as [open](Checkpoint::is_open).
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
        // Before letting deliveries through, we normally read from the broker to check that its log was not replaced.
        // After a rebalance of hundreds of partitions, those reads take a long time. The fast path postpones the check
        // if no decision depends on it: no waiting delivery is a replay, and the checkpoint is not behind the floor.
        if update.can_use_fast_path(log) && !self.has_other_ids(ledger.row()).await {
            let start = self.window_start(update, ledger.row()).await?;
            let mut fast_path = ledger.clone();
            update.anchor_first_delivery(log, &mut fast_path).await;
            let window = fast_path.start_window(observation, start);
            if fast_path.has_nothing_to_check(observation)
                && !window.was_released
                && !update.has_replays(log, fast_path.row())
            {
                return self.open_checkpoint(update, fast_path, window, None).await;
            }
        }
        let log_match = verify_anchors(log, ledger.row(), &[], observation.unacked()).await?;
        self.start_verified_window(update, ledger, log_match).await
    }

    /// Returns whether this process derives message ids differently from the process that wrote the checkpoint. To find
    /// out, we reread the checkpoint's [anchor](inbox_core::operators::Anchor) and compare the two ids. The first
    /// successful comparison decides for all partitions. Returns `false` if the check fails or times out.
    ///
    /// If the ids differ, we must write that to the checkpoint before processing anything. Otherwise the partition's
    /// next owner could look for our records under the old ids, find none, and run the messages again.
    async fn has_other_ids(&self, row: &Checkpoint) -> bool {
        let Some(anchor) = row.anchor else { return false };
        let probe = || async { has_other_id(self.log, &self.name, anchor).await.ok_or(()) };
        // The timeout includes waiting for other partitions, which run this check one at a time.
        let result = timeout(ID_CHECK_TIMEOUT, self.ctx.has_other_ids.get_or_try_init(probe)).await;
        matches!(result, Ok(Ok(true)))
    }

    /// Starts a new [window](ObservationWindow), once we know whether the broker's log is still the one that the
    /// checkpoint describes. `log_match` is the result of that comparison.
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
            // The checkpoint needs an anchor from the current log, and a waiting delivery will do. But if we have just
            // found the log replaced, that delivery may still come from the old log.
            //
            // We must check this here. `anchor_first_delivery` only knows of replacements that were stored before this
            // poll.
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
        let UpdateContext { poll, observation, .. } = update;
        let passed_elsewhere = poll.peers.lock().await.passed_until(observation, row).await?;
        Ok(WindowStart {
            log_end: None,
            passed_elsewhere,
            kept_since: poll.kept_since().await?,
        })
    }

    async fn open_checkpoint(
        &mut self,
        update: &UpdateContext<'_, 's>,
        mut ledger: Ledger,
        mut window: ObservationWindow,
        anchors_verified_at: Option<Instant>,
    ) -> Result<UpdateOutcome, Failure> {
        ledger.on_witnessed(&self.witness);
        let before = ledger.row().clone();
        // With several shards, this process may already have acked messages for a shard that started earlier. Each
        // shard's checkpoint lists the finished messages of all shards, so include those acks. They also supply the
        // anchor that the checkpoint needs to recognize the log later.
        window.observe(&update.observation, &before, mem::take(&mut self.outcomes));
        ledger.follow_acks(&update.observation, &mut window, update.poll.kept_since().await?);
        let tenure = &update.observation.progress.tenure;
        let earlier = mem::replace(&mut self.opened, Opened::PossiblyIn(tenure.clone()));
        let is_written = self
            .write(update, &mut ledger, &before, update.poll.commit_ticket)
            .await?;
        if !is_written {
            // Losing to another instance of a shared partition does not undo our earlier write.
            self.opened = earlier;
            return Ok(UpdateOutcome::WriteConflict(None));
        }
        self.opened = Opened::In(tenure.clone());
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
        Ok(self.finish_update(update, ledger, NextUpdate::Immediately))
    }
}
