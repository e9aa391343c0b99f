//! [`PartitionUpdater`]: compares one partition's checkpoint with the broker and the records, updates it, and writes
//! the result.

mod begin;
mod opened;
mod reread;
mod update;
mod window_state;

use std::mem;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::for_consumers::heartbeat;
use inbox_core::operators::Sharding;
use inbox_core::store::internal::LogThrottle;
use tokio::time::Instant;

use self::opened::Opened;
pub(super) use self::update::Urgency;
use self::update::{ReadPermit, UpdateContext};
use self::window_state::WindowState;
use super::start::needs_first_anchor;
use super::task_context::TaskContext;
use crate::broker::LogProgress;
use crate::checkpoints::evidence::CommitTicket;
use crate::checkpoints::ledger::{
    IdChange, Ledger, LogMatch, ObservationWindow, PartitionKind, PartitionObservation, Report, Warning, Witness,
};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::scan::{GapCheck, GapScan, Survey};
use crate::checkpoints::servers::{Failure, LogReader};
use crate::engine::acks::outcomes::DeliveryOutcome;

/// The minimum time between two warnings about acked messages that have no record. A long [survey](Survey) can find
/// some on every poll. The first warning is the most useful, because it has the lowest position.
const UNPROCESSED_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// We assume that a client that was expelled from its consumer group finds out within this time.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// We assume that a consumer writes the checkpoint at least this often while it reruns messages that the database has
/// lost. Another group member that is waiting for those reruns takes over after a longer silence.
const REPAIR_WRITE_INTERVAL: Duration = Duration::from_secs(20);

pub(super) enum UpdateOutcome {
    /// The update succeeded. Contains the stored checkpoint, which the caller uses to decide which deliveries to skip
    /// and which to process.
    Ready(Box<Checkpoint>),
    /// The write lost its compare-and-swap. Contains the checkpoint as we read it, if the caller may still use that
    /// version to decide which deliveries to skip. With `None`, the deliveries must wait for a later update.
    WriteConflict(Option<Box<Checkpoint>>),
    /// The update is incomplete, and the next one should start immediately.
    MoreWork,
    /// Another process must write the checkpoint first, and our deliveries wait until a later poll. That process is
    /// either rerunning messages that the database has lost, or may have processed them under different ids.
    Yielded,
    /// This consumer no longer maintains the checkpoint: the partition is not assigned to it, another owner has taken
    /// the checkpoint over, or the consumer is shutting down.
    Revoked,
}

pub(super) struct PartitionUpdater<'c, 's> {
    ctx: &'c TaskContext<'s>,
    log: &'s LogReader,
    name: Arc<str>,
    sharding: Option<Sharding>,
    window_state: Option<WindowState>,
    witness: Witness,
    /// This process's acks and nacks from before the current poll.
    outcomes: Vec<DeliveryOutcome>,
    /// Set when another consumer has taken over the checkpoint, although our broker client still reports the partition
    /// as ours. Contains what the client reported when we noticed the takeover, and the time when we noticed.
    taken_over: Option<(LogProgress, Instant)>,
    /// Set if another consumer took over the checkpoint while we were scanning a [gap](Ledger::gap). Contains the
    /// position at which that scan would have ended, and the time when we noticed the takeover.
    yielded_gap: Option<(u64, Instant)>,
    has_had_checkpoint: bool,
    /// Whether the partition may be shared and have a closed checkpoint, according to the last poll.
    may_be_shared_and_closed: bool,
    /// Our [window](ObservationWindow) from just before a database failover. `has_unprotected_commits` uses it to tell
    /// whether we processed messages after our last checkpoint write. Cleared once we have written the checkpoint on
    /// the new primary.
    failed_over_window: Option<ObservationWindow>,
    /// Set if the partition's previous owner left the checkpoint [open](Checkpoint::is_open), as after a crash.
    /// Contains the checkpoint's `written_at`, so that we can tell later whether anyone has written it since. Cleared
    /// once we have written the checkpoint ourselves.
    found_open_written_at: Option<SystemTime>,
    opened: Opened,
    /// The reports of possibly lost messages that we have logged since the last successful checkpoint write. A retry
    /// after a failed write produces the same reports, and must not log them twice.
    reported: Vec<Report>,
    unprocessed_warnings: LogThrottle,
}

/// When a partition's next checkpoint update begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextUpdate {
    Immediately,
    OnNextPoll,
}

impl<'c, 's> PartitionUpdater<'c, 's> {
    pub(super) fn new(ctx: &'c TaskContext<'s>, log: &'s LogReader, name: Arc<str>) -> Self {
        Self {
            ctx,
            log,
            name,
            sharding: None,
            window_state: None,
            witness: Witness::default(),
            outcomes: Vec::new(),
            taken_over: None,
            yielded_gap: None,
            has_had_checkpoint: false,
            may_be_shared_and_closed: true,
            failed_over_window: None,
            found_open_written_at: None,
            opened: Opened::Never,
            reported: Vec::new(),
            unprocessed_warnings: LogThrottle::default(),
        }
    }

    /// Ends the [window](ObservationWindow), because we can no longer be sure that the subscription, the log and the
    /// database are unchanged. New deliveries are held back until we have checked the checkpoint again.
    pub(super) fn end_window(&mut self) {
        self.window_state = None;
        self.ctx.gate.partitions.lock().close(&self.name);
    }

    /// Returns whether the consumer may [start fetching](crate::checkpoints::gate::CheckpointerEvent::Ready).
    pub(super) const fn may_fetch(&self) -> bool {
        self.has_had_checkpoint || !self.may_be_shared_and_closed
    }

    pub(super) fn survey(&mut self) -> Option<&mut Survey> {
        self.window_state.as_mut()?.survey.as_mut()
    }

    /// Returns whether this shard's checkpoints (`stored`) are enough to tell that a delivery is new. Returns `false`
    /// if the message could have been processed in another shard, and we have not yet compared checkpoints with the
    /// other shards.
    pub(super) fn has_checked_other_shards(&self, stored: &[Checkpoint]) -> bool {
        let TaskContext { shard, shards, .. } = self.ctx;
        shards
            .ready_sharding(shard, stored, &self.name, self.sharding)
            .is_some()
            && (self.window_state.is_some() || !shards.is_unversioned())
    }

    /// Updates the partition's checkpoint from `poll`.
    ///
    /// Call this immediately after getting the poll. Otherwise the update could pick up acks and nacks that are newer
    /// than the poll.
    pub(super) async fn update(
        &mut self,
        poll: &ShardPoll<'s>,
        urgency: Urgency<'_>,
    ) -> Result<UpdateOutcome, Failure> {
        let ctx = self.ctx;
        self.outcomes = ctx.poller.outcomes(&self.name);
        let all = poll.stored(&self.name);
        let stored = all.iter().find(|row| row.subscription == self.log.subscription);
        let Some(progress) = poll.progress.get(&self.name) else {
            self.end_window();
            return Ok(UpdateOutcome::Revoked);
        };
        self.may_be_shared_and_closed =
            PartitionKind::of(progress) != PartitionKind::Owned && stored.is_some_and(|row| !row.is_open);
        let mut update = UpdateContext {
            poll,
            observation: PartitionObservation {
                now: poll.now,
                polled_at: poll.polled_at,
                broker_timeouts: poll.broker_timeouts,
                process_id: ctx.process_id,
                timeline: &poll.timeline,
                admitted_until: ctx.gate.partitions.lock().admitted_until(&self.name),
                held_until: 0,
                kind: PartitionKind::of(progress),
                progress,
            },
            urgency,
            stored,
            id_change: IdChange::latest(&self.log.subscription, all),
        };
        update.observation.held_until = update
            .checks()
            .iter()
            .map(|check| check.position() + 1)
            .max()
            .unwrap_or(0);

        if let Some(row) = stored {
            self.witness.observe(&update.observation, row);
            self.opened.observe(row);
        }
        let sharding = ctx.shards.ready_sharding(ctx.shard, all, &self.name, self.sharding);
        self.sharding = sharding.or(self.sharding);
        // When we lose the partition (`is_over`), our last write may close the checkpoint, so that purges stop keeping
        // records for it. That would be wrong if the next owner is already using the checkpoint. Each assignment of the
        // partition has its own `tenure`, so write only if the checkpoint still has ours.
        let is_own = |row: &&Checkpoint| sharding.is_some() && (!progress.is_over || row.tenure == progress.tenure);
        match (stored.filter(is_own), &mut self.window_state) {
            (Some(row), Some(state)) if state.window.is_taken_over(&update.observation, row) => {
                let gap = Ledger::new(row.clone()).gap(&update.observation, &state.window);
                self.yielded_gap = gap.map(|gap| (gap.end, Instant::now()));
                self.end_window();
                self.taken_over = Some((progress.clone(), Instant::now()));
            }
            (Some(row), Some(state)) if state.window.is_continued_by(&update.observation, row) => {
                state
                    .window
                    .observe(&update.observation, row, mem::take(&mut self.outcomes));
                return self.continue_window(&update, row).await;
            }
            (_, Some(state)) if state.window.has_timeline_changed(&update.observation) => {
                self.failed_over_window = self.window_state.take().map(|state| state.window);
                self.end_window();
            }
            _ => self.end_window(),
        }
        if stored.is_some_and(|row| self.yields_to(row, &update.observation)) {
            return Ok(UpdateOutcome::Yielded);
        }
        self.yielded_gap = None;
        // If another consumer has taken over the checkpoint, we may have been expelled from the group without knowing
        // it yet. To avoid disturbing the real owner, leave the checkpoint alone while we have no work and the broker
        // reports no change, for up to `TAKEOVER_TIMEOUT`.
        let is_unchanged =
            |(last, since): &(LogProgress, Instant)| last == progress && since.elapsed() < TAKEOVER_TIMEOUT;
        let has_work = !update.checks().is_empty() || stored.is_some_and(|row| row.next < progress.floor);
        self.taken_over = self
            .taken_over
            .take()
            .filter(|takeover| is_unchanged(takeover) && !has_work);
        let is_unprotected = self.has_unprotected_commits(stored, &update.observation);
        // The previous owner may have crashed and left the checkpoint open, which blocks purges of old records. We must
        // close the checkpoint even if we are already stopping. If `written_at` has changed, a later owner has written
        // the checkpoint and will close it instead, unless that write was ours.
        let is_orphaned = stored.is_some_and(|row| {
            self.found_open_written_at == Some(row.written_at) || self.opened.is_left_open(row, progress)
        });
        // Another process may have noticed that the id source has changed. It cannot tell whether we still write
        // records under the old ids, so it stops rerunning messages that seem to have no record. Write the checkpoint
        // even if we are stopping, to tell that process that we have seen the change.
        let is_awaited =
            (update.id_change.zip(stored)).is_some_and(|(change, row)| change.is_waiting_for(row, ctx.process_id));
        match sharding {
            Some(sharding) if is_unprotected || is_orphaned || is_awaited => self.start_window(&update, sharding).await,
            _ if progress.is_over => Ok(UpdateOutcome::Revoked),
            _ if self.taken_over.is_some() => {
                // Another consumer wrote the checkpoint, but we may still be the partition's real owner, so we must
                // keep fetching. Fetching stops if all partitions are blocked and their waiting deliveries fill the
                // prefetch buffer, as during a replay in another partition. `require_checks` makes this partition count
                // as not blocked.
                ctx.gate.partitions.lock().require_checks(&self.name);
                Ok(UpdateOutcome::Revoked)
            }
            Some(sharding) => self.start_window(&update, sharding).await,
            None => {
                let others: Vec<_> = poll.partitions().cloned().collect();
                ctx.shards
                    .resharding
                    .migrate_checkpoints(ctx.shard, self.log, &self.name, &others)
                    .await?;
                Ok(UpdateOutcome::MoreWork)
            }
        }
    }

    /// Returns whether we must write the checkpoint after a database failover, even if we are giving up the partition.
    ///
    /// Our workers may have committed messages on the new primary before we noticed the failover. The checkpoint there
    /// can be out of date, which has two risks:
    ///
    /// - It may let purges delete the records of those messages too early.
    /// - It may not show how we derive message ids, so the next owner could look for the records under different ids.
    fn has_unprotected_commits(&self, stored: Option<&Checkpoint>, observation: &PartitionObservation<'_>) -> bool {
        let Some(window) = &self.failed_over_window else {
            return false;
        };
        stored.is_none_or(|row| {
            row.next < observation.progress.floor && (!row.is_open || window.has_commits_after(observation, row))
        })
    }

    /// Returns whether to pause our recovery of lost messages, because another group member has taken it over.
    ///
    /// After a rebalance, two members can both believe that they own the partition. A member learns the truth only when
    /// it fetches, and it does not fetch during a recovery. Unless one member waits, each would keep taking the
    /// checkpoint from the other.
    fn yields_to(&self, row: &Checkpoint, observation: &PartitionObservation<'_>) -> bool {
        let is_other_active = row.is_open && observation.now < row.written_at + REPAIR_WRITE_INTERVAL;
        let remains = |(end, since): (u64, Instant)| row.next < end && since.elapsed() < TAKEOVER_TIMEOUT;
        is_other_active && !observation.progress.is_over && self.yielded_gap.is_some_and(remains)
    }

    /// Performs the regular checkpoint update within a [window](ObservationWindow).
    async fn continue_window(
        &mut self,
        update: &UpdateContext<'_, 's>,
        stored: &Checkpoint,
    ) -> Result<UpdateOutcome, Failure> {
        let (observation, mut ledger) = (&update.observation, Ledger::new(stored.clone()));
        let Some(state) = &mut self.window_state else {
            return Ok(UpdateOutcome::MoreWork);
        };
        let has_gap = ledger.gap(observation, &state.window).is_some();
        let Some(permit) = state.read_permit(self.ctx, self.log, update, stored, has_gap).await else {
            return Ok(UpdateOutcome::MoreWork);
        };
        let is_verified = !matches!(permit, ReadPermit::NotAcquired);
        if is_verified {
            match state.verify_log(self.log, update, &mut ledger).await? {
                None => return Ok(UpdateOutcome::WriteConflict(None)),
                Some(log_match @ LogMatch::Diverged { .. }) => {
                    self.end_window();
                    return self.start_verified_window(update, ledger, log_match).await;
                }
                Some(_) => {}
            }
        }
        if let Some(change) = update.id_change {
            ledger.on_ids_confirmed(observation, change);
        }
        let verified = ledger.row().clone();
        let mut commit_ticket = state.add_progress(self.ctx, update, &mut ledger);
        if ledger.row().finished.is_empty() {
            update.anchor_first_delivery(self.log, &mut ledger).await;
        }
        let mut resume = NextUpdate::Immediately;
        if let Some(gap) = ledger.gap(observation, &state.window) {
            resume = match self.continue_gap(update, &mut ledger, &verified, gap, permit).await? {
                ControlFlow::Continue(resume) => resume,
                ControlFlow::Break(outcome) => return Ok(outcome),
            };
            commit_ticket = self.ctx.seal.ticket();
        }
        if !self.write(update, &mut ledger, &verified, commit_ticket).await? {
            // On a slow database, most writes lose to other processes. If we surveyed only after a successful write,
            // purges could delete the records that the survey needs.
            self.plan_survey(observation, &verified);
            // Deliveries must wait if lost messages may have to run first, or if the checkpoint needs an anchor.
            let may_admit = !has_gap && !needs_first_anchor(observation.kind, &verified);
            return Ok(UpdateOutcome::WriteConflict(may_admit.then(|| Box::new(verified))));
        }
        if let Some(state) = self.window_state.as_mut().filter(|_| is_verified) {
            state.anchors_verified_at = Some(Instant::now());
        }
        Ok(self.finish_update(update, ledger, resume))
    }

    /// Checks the next batch of the [gap](Ledger::gap). Breaks if the update must end without a write.
    async fn continue_gap(
        &mut self,
        update: &UpdateContext<'_, 's>,
        ledger: &mut Ledger,
        before: &Checkpoint,
        gap: Range<u64>,
        permit: ReadPermit<'_>,
    ) -> Result<ControlFlow<UpdateOutcome, NextUpdate>, Failure> {
        let UpdateContext { poll, observation, .. } = update;
        let Some(state) = &mut self.window_state else {
            return Ok(ControlFlow::Continue(NextUpdate::Immediately));
        };
        let scan = GapScan {
            shard: self.ctx.shard,
            log: self.log,
            shards: self.ctx.shards,
            poll,
            observation,
            window: &state.window,
            ledger,
            state: &mut state.gap_scan,
        };
        let gap_check = scan.check_next(gap.clone()).await?;
        drop(permit);
        let resume = match gap_check {
            GapCheck::Advanced => NextUpdate::Immediately,
            GapCheck::Undecided if !observation.progress.is_over => {
                self.ctx.gate.partitions.lock().close(&self.name);
                return Ok(ControlFlow::Break(UpdateOutcome::Yielded));
            }
            GapCheck::RetryLater | GapCheck::Undecided => NextUpdate::OnNextPoll,
            GapCheck::Lost(lost) => match self.reprocess(update, ledger, before, lost, gap.end).await? {
                Some(resume) => resume,
                None => return Ok(ControlFlow::Break(UpdateOutcome::WriteConflict(None))),
            },
        };
        if let Some(state) = &mut self.window_state {
            ledger.follow_acks(observation, &mut state.window, poll.kept_since_from_notes());
        }
        Ok(ControlFlow::Continue(resume))
    }

    /// Writes the checkpoint in `ledger` if necessary, and logs the warnings and errors that the update produced.
    /// Returns `false` if the write loses its compare-and-swap.
    ///
    /// - `before` is the checkpoint as it was before this update added any acks or scan results.
    /// - `commit_ticket` must have been taken after all messages that the checkpoint lists as finished were committed.
    async fn write(
        &mut self,
        update: &UpdateContext<'_, 's>,
        ledger: &mut Ledger,
        before: &Checkpoint,
        commit_ticket: CommitTicket,
    ) -> Result<bool, Failure> {
        let shard = self.ctx.shard;
        let (losses, other_reports): (Vec<_>, Vec<_>) = ledger
            .take_reports()
            .into_iter()
            .partition(|report| report.is_possible_loss());
        for mut loss in losses {
            if let Some(change) = update.id_change {
                change.set_report_reason(&mut loss);
            }
            let is_suppressed = matches!(loss, Report::Warning(Warning::Unprocessed { .. }))
                && !self.unprocessed_warnings.allows(UNPROCESSED_WARNING_INTERVAL);
            if !is_suppressed && !self.reported.contains(&loss) {
                self.reported.push(loss);
                shard.report(loss, ledger.row());
            }
        }
        // Advance the seal before the checkpoint lists more messages as processed. Otherwise, we would not notice a
        // restore of the records that loses those messages.
        if ledger.has_more_commits_than(before) {
            ledger.set_sealed_at(update.poll.advance_seal(commit_ticket).await?);
        }
        let heartbeat = heartbeat(update.poll.partitions().count());
        // When a window starts (no `window_state` yet), write even an unchanged checkpoint. The database may have
        // failed over since we read the checkpoint. The compare-and-swap then fails, which keeps us from starting with
        // the old primary's version.
        if self.window_state.is_none()
            || update
                .stored
                .is_none_or(|stored| is_worth_writing(stored, ledger.row(), heartbeat))
        {
            ledger.set_written_at(update.observation.now);
            let is_written = update.poll.write(ledger.row()).await?;
            if !is_written {
                return Ok(false);
            }
        }
        self.reported.clear();
        self.witness.observe(&update.observation, ledger.row());
        for report in other_reports {
            shard.report(report, ledger.row());
        }
        if let Some(WindowState { window, survey, .. }) = &mut self.window_state {
            window.on_written(ledger.row());
            if let Some(survey) = survey {
                survey.on_written();
            }
        }
        Ok(true)
    }

    fn plan_survey(&mut self, observation: &PartitionObservation<'_>, row: &Checkpoint) {
        if let Some(state) = self
            .window_state
            .as_mut()
            .filter(|state| state.anchors_verified_at.is_some())
        {
            let end = state.window.survey_limit(observation);
            state.survey = Survey::plan(state.survey.take(), row, end, self.ctx.shards);
        }
    }

    /// Completes an update after the checkpoint was written: plans the [survey](Survey), and returns the update's
    /// outcome.
    fn finish_update(
        &mut self,
        UpdateContext { observation, .. }: &UpdateContext<'_, 's>,
        ledger: Ledger,
        resume: NextUpdate,
    ) -> UpdateOutcome {
        self.plan_survey(observation, ledger.row());
        let Some(state) = &mut self.window_state else {
            return UpdateOutcome::MoreWork;
        };
        state.has_had_anchor = ledger.row().anchor.is_some();
        if resume == NextUpdate::Immediately && ledger.gap(observation, &state.window).is_some() {
            return UpdateOutcome::MoreWork;
        }
        if observation.progress.is_over {
            self.end_window();
            return UpdateOutcome::Revoked;
        }
        UpdateOutcome::Ready(Box::new(ledger.into_row()))
    }
}

/// Returns whether `new` differs enough from `stored` to be written.
///
/// On an idle partition, only the `complete_at` timestamp changes, and we write it once per `heartbeat`. We cannot skip
/// those writes: purges delete only records older than `complete_at` minus the retention, so they would stall.
fn is_worth_writing(stored: &Checkpoint, new: &Checkpoint, heartbeat: Duration) -> bool {
    let mut same_but_later = stored.clone();
    same_but_later.complete_at = new.complete_at;
    same_but_later != *new || new.complete_at >= stored.complete_at + heartbeat
}
