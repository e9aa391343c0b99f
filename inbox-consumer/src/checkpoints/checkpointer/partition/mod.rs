//! [`PartitionUpdater`]: gathers evidence about one partition from the broker and the store, applies it to the
//! checkpoint, and writes the result.

mod begin;
mod reread;
mod window_state;

use std::mem;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::for_consumers::heartbeat;
use inbox_core::operators::Sharding;
use tokio::sync::{Notify, SemaphorePermit};
use tokio::time::Instant;

use self::window_state::WindowState;
use super::read_limiter::ReadKind;
use super::start::{ArchivedCheckpoints, needs_archive, needs_first_anchor};
use super::task_context::TaskContext;
use crate::broker::LogProgress;
use crate::checkpoints::evidence::CommitTicket;
use crate::checkpoints::gate::ReplayCheck;
use crate::checkpoints::ledger::{
    ArchiveReason, IdChange, Ledger, LogMatch, ObservationWindow, PartitionKind, PartitionObservation, ReplayStatus,
    Report, SurveyFindings, Warning,
};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::scan::{GapCheck, Survey};
use crate::checkpoints::servers::{Failure, LogReader};
use crate::engine::acks::outcomes::DeliveryOutcome;
use crate::engine::outage::LogThrottle;

/// Rate-limits the warning about acked messages without a record, which a long survey can trigger on every poll. The
/// first warning is the most useful, because it has the lowest position.
const UNPROCESSED_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// We assume that a client that was expelled from its consumer group finds out within this time.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// A consumer that is repairing a gap writes its checkpoint at least this often. After a longer silence, we stop
/// waiting for it.
const REPAIR_WRITE_INTERVAL: Duration = Duration::from_secs(20);

pub(super) enum UpdateOutcome {
    /// The checkpoint is stored. Deliveries may go to the workers if it does not cover them and protects their records
    /// from purges.
    Ready(Box<Checkpoint>),
    /// The write lost its compare-and-swap. Holds the checkpoint as we read it if deliveries can still be judged by it,
    /// as with `Ready`. That requires an ongoing observation window and no gap.
    WriteConflict(Option<Box<Checkpoint>>),
    /// The update is incomplete, and the next one should start immediately.
    MoreWork,
    /// Another group member has taken over the checkpoint and is repairing its gap. Held deliveries wait until it is
    /// done.
    Yielded,
    /// This consumer no longer maintains the checkpoint: the partition is not assigned to it, another owner has taken
    /// the checkpoint over, or the consumer is shutting down.
    Revoked,
}

#[derive(Clone, Copy)]
pub(super) enum Urgency<'u> {
    /// The gate is holding these deliveries until the update completes.
    DeliveriesWaiting(&'u [ReplayCheck]),
    /// No delivery is waiting for the update. The `Notify` fires when one arrives.
    IdleUntil(&'u Notify),
}

pub(super) struct PartitionUpdater<'c, 's> {
    ctx: &'c TaskContext<'s>,
    log: &'s LogReader,
    name: Arc<str>,
    sharding: Option<Sharding>,
    window_state: Option<WindowState>,
    /// This process's acks and nacks from before the current poll.
    outcomes: Vec<DeliveryOutcome>,
    /// The broker's progress and the time when we saw that another owner of the partition had taken over the
    /// checkpoint.
    taken_over: Option<(LogProgress, Instant)>,
    /// The end of the gap that another owner took over from us, and when that happened.
    yielded_gap: Option<(u64, Instant)>,
    has_had_checkpoint: bool,
    /// The previous observation window, if a database failover ended it and no new one has started yet.
    failed_over_window: Option<ObservationWindow>,
    /// The `written_at` of a checkpoint that the previous owner left open, until we have taken it over. If the stored
    /// value still matches at shutdown, no later owner has written the checkpoint, and we may close it.
    found_open_written_at: Option<SystemTime>,
    /// The possible losses logged since the last successful write. A retry after a failed write finds them again, and
    /// must not log them twice.
    reported: Vec<Report>,
    unprocessed_warnings: LogThrottle,
}

/// When to continue checking the rest of a gap.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GapResume {
    Immediately,
    OnNextPoll,
}

/// Whether an update may read the log.
enum ReadPermit<'c> {
    Acquired {
        _permit: SemaphorePermit<'c>,
    },
    /// Deliveries are waiting for this update, so it bypasses the read limiter.
    NotNeeded,
    NotAcquired,
}

/// The inputs of one checkpoint update.
struct UpdateContext<'v, 's> {
    poll: &'v ShardPoll<'s>,
    observation: PartitionObservation<'v>,
    urgency: Urgency<'v>,
    stored: Option<&'v Checkpoint>,
    id_change: Option<IdChange>,
}

impl UpdateContext<'_, '_> {
    const fn checks(&self) -> &[ReplayCheck] {
        match self.urgency {
            Urgency::DeliveriesWaiting(checks) => checks,
            Urgency::IdleUntil(_) => &[],
        }
    }

    /// Returns whether we may try to admit deliveries before verifying the checkpoint against the log. That requires
    /// held deliveries, a partition that only this process reads, and no archived checkpoint whose log could have come
    /// back.
    fn can_use_fast_path(&self, log: &LogReader) -> bool {
        let archives = ArchivedCheckpoints::of(
            &log.subscription,
            self.poll.stored(&self.observation.progress.partition),
        );
        !self.checks().is_empty() && self.observation.kind == PartitionKind::Owned && archives.is_empty()
    }

    /// Uses the first held delivery as the checkpoint's [first anchor](needs_first_anchor), if the checkpoint needs one
    /// and has caught up with the ack floor.
    async fn anchor_first_delivery(&self, log: &LogReader, ledger: &mut Ledger) {
        let row = ledger.row();
        let is_needed = needs_first_anchor(self.observation.kind, row) && self.observation.progress.floor <= row.next;
        let Some(first) = self.checks().first().filter(|_| is_needed) else {
            return;
        };
        // If the log has been replaced before, the delivery may come from the old log, so read the anchor from the
        // current one instead.
        let anchor = if ArchivedCheckpoints::of(&log.subscription, self.poll.stored(&row.partition)).is_empty() {
            Some(first.anchor)
        } else {
            // A message that cannot be read must not hold up its partition.
            log.anchor_at(&row.partition, first.position()).await.ok().flatten()
        };
        ledger.on_anchors_seen(anchor.as_slice());
    }

    fn has_replays(&self, log: &LogReader, row: &Checkpoint) -> bool {
        self.checks()
            .iter()
            .any(|check| check.replay_status(row, &*log.inner) != ReplayStatus::New)
    }
}

impl<'c> ReadPermit<'c> {
    /// Waits for a permit, unless deliveries are already held. Returns `NotAcquired` if deliveries arrive during the
    /// wait, so that the caller can restart the update without the limiter.
    async fn acquire(ctx: &'c TaskContext<'_>, urgency: Urgency<'_>, kind: ReadKind) -> Self {
        let Urgency::IdleUntil(checks_arrived) = urgency else {
            return Self::NotNeeded;
        };
        tokio::select! {
            biased;
            Some(permit) = ctx.read_limiter.acquire(kind) => Self::Acquired { _permit: permit },
            () = checks_arrived.notified() => Self::NotAcquired,
        }
    }

    fn try_acquire(ctx: &'c TaskContext<'_>) -> Self {
        ctx.read_limiter
            .try_acquire(ReadKind::Anchors)
            .map_or(Self::NotAcquired, |permit| Self::Acquired { _permit: permit })
    }
}

impl<'c, 's> PartitionUpdater<'c, 's> {
    pub(super) fn new(ctx: &'c TaskContext<'s>, log: &'s LogReader, name: Arc<str>) -> Self {
        Self {
            ctx,
            log,
            name,
            sharding: None,
            window_state: None,
            outcomes: Vec::new(),
            taken_over: None,
            yielded_gap: None,
            has_had_checkpoint: false,
            failed_over_window: None,
            found_open_written_at: None,
            reported: Vec::new(),
            unprocessed_warnings: LogThrottle::default(),
        }
    }

    /// Ends the observation window, because we can no longer be sure that the subscription, the log and the database
    /// are unchanged. Closes the partition's gate until a new window starts.
    pub(super) fn end_window(&mut self) {
        self.window_state = None;
        self.ctx.gate.partitions.lock().close(&self.name);
    }

    pub(super) fn survey(&mut self) -> Option<&mut Survey> {
        self.window_state.as_mut()?.survey.as_mut()
    }

    /// Returns whether the `stored` checkpoints are enough to judge a delivery, because no other shard can have got
    /// further in this partition than they show.
    pub(super) fn has_checked_other_shards(&self, stored: &[Checkpoint]) -> bool {
        let TaskContext { shard, shards, .. } = self.ctx;
        shards
            .ready_sharding(shard, stored, &self.name, self.sharding)
            .is_some()
            && (self.window_state.is_some() || !shards.needs_peer_check())
    }

    /// Updates the partition's checkpoint from `poll`. Call this immediately after getting the poll, so that the
    /// buffered acks and nacks all predate it.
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

        let sharding = ctx.shards.ready_sharding(ctx.shard, all, &self.name, self.sharding);
        self.sharding = sharding.or(self.sharding);
        // Once we have lost the partition, continue the checkpoint only if it still has our tenure (assignment epoch).
        // The next owner may already have opened it, and we must not close it under that owner.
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
        // After another owner takes over the checkpoint, leave it alone while our progress is unchanged and we have no
        // work. We may have been expelled from the group without knowing it yet, and must not disturb the real owner.
        let is_unchanged =
            |(last, since): &(LogProgress, Instant)| last == progress && since.elapsed() < TAKEOVER_TIMEOUT;
        let has_work = !update.checks().is_empty() || stored.is_some_and(|row| row.next < progress.floor);
        self.taken_over = self
            .taken_over
            .take()
            .filter(|takeover| is_unchanged(takeover) && !has_work);
        let is_unprotected = self.has_unprotected_commits(stored, &update.observation);
        // If a crashed owner left the checkpoint open and we stop before taking it over, we must still close it, or
        // purges would keep waiting. That does not apply if the next owner has written it since.
        let is_orphaned = stored.is_some_and(|row| self.found_open_written_at == Some(row.written_at));
        // After an id change, the other processes forbid reruns until we have written the checkpoint and so shown which
        // ids we use.
        let is_awaited =
            (update.id_change.zip(stored)).is_some_and(|(change, row)| change.is_waiting_for(row, ctx.process_id));
        match sharding {
            Some(sharding) if is_unprotected || is_orphaned || is_awaited => self.start_window(&update, sharding).await,
            _ if progress.is_over => Ok(UpdateOutcome::Revoked),
            _ if self.taken_over.is_some() => {
                // We may still be the real owner. Do not leave the gate closed, or a replay in another partition could
                // use up the prefetch and starve this one.
                ctx.gate.partitions.lock().require_checks(&self.name);
                Ok(UpdateOutcome::Revoked)
            }
            Some(sharding) => self.start_window(&update, sharding).await,
            None => {
                let others: Vec<_> = poll.partitions().cloned().collect();
                ctx.shards
                    .migrate_checkpoints(ctx.shard, self.log, &self.name, &others)
                    .await?;
                Ok(UpdateOutcome::MoreWork)
            }
        }
    }

    /// Returns whether the checkpoint needs an update after a database failover, even if this process is giving up the
    /// partition. Our last commits may be on the new primary, whose older checkpoint may neither protect their records
    /// from purges nor show which id source they used.
    fn has_unprotected_commits(&self, stored: Option<&Checkpoint>, observation: &PartitionObservation<'_>) -> bool {
        let Some(window) = &self.failed_over_window else {
            return false;
        };
        stored.is_none_or(|row| {
            row.next < observation.progress.floor && (!row.is_open || window.has_commits_after(observation, row))
        })
    }

    /// Returns whether to let another group member finish repairing a gap that it took over from us. Neither member
    /// fetches during a repair, so neither learns who owns the partition now. Without yielding, they would keep
    /// interrupting each other.
    fn yields_to(&self, row: &Checkpoint, observation: &PartitionObservation<'_>) -> bool {
        let is_other_active = row.is_open && observation.now < row.written_at + REPAIR_WRITE_INTERVAL;
        let remains = |(end, since): (u64, Instant)| row.next < end && since.elapsed() < TAKEOVER_TIMEOUT;
        is_other_active && !observation.progress.is_over && self.yielded_gap.is_some_and(remains)
    }

    /// Updates the checkpoint within an ongoing observation window: verifies the log if needed, merges survey findings
    /// and new acks, checks the next part of any gap, and writes the result.
    async fn continue_window(
        &mut self,
        update: &UpdateContext<'_, 's>,
        stored: &Checkpoint,
    ) -> Result<UpdateOutcome, Failure> {
        let UpdateContext { poll, observation, .. } = update;
        let mut ledger = Ledger::new(stored.clone());
        let Some(state) = &mut self.window_state else {
            return Ok(UpdateOutcome::MoreWork);
        };
        let has_gap = ledger.gap(observation, &state.window).is_some();
        // Verify the anchors before every gap scan. A partition's owner learns only late that its log was replaced, and
        // scanning the new log would mix anchors from both logs in one checkpoint.
        let needs_verification =
            has_gap || update.has_replays(self.log, stored) || state.needs_verification(observation, stored);
        let permit = if needs_verification {
            let kind = if has_gap { ReadKind::Gap } else { ReadKind::Anchors };
            ReadPermit::acquire(self.ctx, update.urgency, kind).await
        } else if state.is_verification_due(observation, stored) {
            ReadPermit::try_acquire(self.ctx)
        } else {
            ReadPermit::NotAcquired
        };
        let has_permit = !matches!(permit, ReadPermit::NotAcquired);
        if needs_verification && !has_permit {
            return Ok(UpdateOutcome::MoreWork);
        }
        if has_permit {
            let log_state = state.probe_log(self.log, observation, ledger.row()).await?;
            if let LogMatch::Diverged { .. } = log_state.log_match {
                self.end_window();
                return self.start_verified_window(update, ledger, log_state.log_match).await;
            }
            if needs_archive(self.log, observation, ledger.row(), log_state.log_match).await? {
                let archives = ArchivedCheckpoints::of(&self.log.subscription, poll.stored(&self.name));
                let is_archived = archives
                    .archive(poll, observation, &ledger, ArchiveReason::LogChanged, None)
                    .await?;
                if !is_archived {
                    return Ok(UpdateOutcome::WriteConflict(None));
                }
            }
            state.apply_log_state(&log_state, observation, &mut ledger);
        }
        let mut watched_from = state.window.watched_from();
        if let Some(change) = update.id_change {
            ledger.on_ids_confirmed(observation, change);
            // After an id change, messages below `reread_from` may have records under the old ids, so a missing record
            // there does not point to another database.
            watched_from = watched_from.max(ledger.row().reread_from);
        }
        let verified = ledger.row().clone();

        state.survey.take_if(|survey| survey.is_stale(&verified));
        let no_findings = SurveyFindings::default();
        let findings = state.survey.as_mut().map_or(&no_findings, Survey::findings);
        let exclusive = state.window.exclusive_positions(observation, &verified);
        ledger.on_surveyed(findings, watched_from, exclusive, observation.now);
        let mut commit_ticket = if findings.finished.is_empty() {
            poll.commit_ticket
        } else {
            self.ctx.seal.ticket()
        };
        ledger.follow_acks(observation, &mut state.window, poll.kept_since_from_notes());

        if ledger.row().finished.is_empty() {
            update.anchor_first_delivery(self.log, &mut ledger).await;
        }

        let mut resume = Some(GapResume::Immediately);
        if let Some(gap) = ledger.gap(observation, &state.window) {
            let gap_check = self.check_gap(update, &mut ledger, gap.clone()).await?;
            drop(permit);
            resume = match gap_check {
                GapCheck::Advanced => Some(GapResume::Immediately),
                GapCheck::RetryLater => Some(GapResume::OnNextPoll),
                GapCheck::Lost(lost) => self.reprocess(update, &mut ledger, &verified, lost, gap.end).await?,
            };
            commit_ticket = self.ctx.seal.ticket();
            if let Some(state) = self.window_state.as_mut().filter(|_| resume.is_some()) {
                ledger.follow_acks(observation, &mut state.window, poll.kept_since_from_notes());
            }
        }
        let Some(resume) = resume else {
            return Ok(UpdateOutcome::WriteConflict(None));
        };

        let is_written = self.write(update, &mut ledger, &verified, commit_ticket).await?;
        if !is_written {
            // Plan the survey even though the write lost. On a slow database, most writes lose to other processes, and
            // if the occasional winner carried no findings, purges could give up waiting for the survey.
            self.plan_survey(observation, &verified);
            let may_admit = !has_gap && !needs_first_anchor(observation.kind, &verified);
            return Ok(UpdateOutcome::WriteConflict(may_admit.then(|| Box::new(verified))));
        }
        if let Some(state) = self.window_state.as_mut().filter(|_| has_permit) {
            state.anchors_verified_at = Some(Instant::now());
        }
        Ok(self.finish_update(update, ledger, resume))
    }

    /// Writes the checkpoint if it has changed, and logs its reports. If it relies on more commits than `before`, first
    /// advances the seal past the commits that `commit_ticket` stands for. Returns `false` if the write loses its
    /// compare-and-swap.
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
        if ledger.has_more_commits_than(before) {
            ledger.set_sealed_at(update.poll.advance_seal(commit_ticket).await?);
        }
        let heartbeat = heartbeat(update.poll.partitions().count());
        // Always write at the start of an observation window. A successful compare-and-swap also proves that the
        // database has not failed over since we read it.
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

    /// Plans the survey and determines the update's outcome, after the checkpoint was written.
    fn finish_update(
        &mut self,
        UpdateContext { observation, .. }: &UpdateContext<'_, 's>,
        ledger: Ledger,
        resume: GapResume,
    ) -> UpdateOutcome {
        self.plan_survey(observation, ledger.row());
        let Some(state) = &mut self.window_state else {
            return UpdateOutcome::MoreWork;
        };
        state.has_had_anchor = ledger.row().anchor.is_some();
        if resume == GapResume::Immediately && ledger.gap(observation, &state.window).is_some() {
            return UpdateOutcome::MoreWork;
        }
        if observation.progress.is_over {
            self.end_window();
            return UpdateOutcome::Revoked;
        }
        UpdateOutcome::Ready(Box::new(ledger.into_row()))
    }
}

/// Returns whether `new` differs enough from `stored` to be written. If only `complete_at` has advanced, we write once
/// per `heartbeat`, so that an idle partition does not hold back purges.
fn is_worth_writing(stored: &Checkpoint, new: &Checkpoint, heartbeat: Duration) -> bool {
    let mut same_but_later = stored.clone();
    same_but_later.complete_at = new.complete_at;
    same_but_later != *new || new.complete_at >= stored.complete_at + heartbeat
}
