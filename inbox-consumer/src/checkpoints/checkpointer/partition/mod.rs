//! [`PartitionUpdater`]: gathers the evidence for one partition, tells its ledger, and writes the result.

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

/// A long survey can find messages without a record in every round. Its first warning has the lowest position.
const UNPROCESSED_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// A member that was expelled from its group learns of that within this time.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// A member that works on a gap writes its checkpoint at least this often.
const REPAIR_WRITE_INTERVAL: Duration = Duration::from_secs(20);

pub(super) enum UpdateOutcome {
    /// Deliveries may pass, if this checkpoint spares their records and does not cover them.
    Ready(Box<Checkpoint>),
    /// Somebody else has changed the stored checkpoint first. The same holds for the one that was read, if a track has opened it.
    WriteConflict(Option<Box<Checkpoint>>),
    /// There is more to do at once.
    MoreWork,
    /// Another member works on the gap, and deliveries wait for that.
    Yielded,
    /// This consumer has lost the partition.
    Revoked,
}

#[derive(Clone, Copy)]
pub(super) enum Urgency<'u> {
    /// These deliveries wait.
    DeliveriesWaiting(&'u [ReplayCheck]),
    /// None does until this is notified.
    IdleUntil(&'u Notify),
}

pub(super) struct PartitionUpdater<'c, 's> {
    ctx: &'c TaskContext<'s>,
    log: &'s LogReader,
    name: Arc<str>,
    sharding: Option<Sharding>,
    window_state: Option<WindowState>,
    /// The replies from before the current round.
    outcomes: Vec<DeliveryOutcome>,
    /// What the broker said when another owner took the checkpoint over.
    taken_over: Option<(LogProgress, Instant)>,
    /// The end of the gap that it has taken over, and when.
    yielded_gap: Option<(u64, Instant)>,
    has_had_checkpoint: bool,
    /// The last track, if a failover ended it and no other track has begun since.
    failed_over_window: Option<ObservationWindow>,
    /// The time of a former owner's open checkpoint, until a track has taken that over.
    found_open_written_at: Option<SystemTime>,
    /// The possible losses since the last write. After a failed write, the same are found again.
    reported: Vec<Report>,
    unprocessed_warnings: LogThrottle,
}

/// When the rest of a gap is checked.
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
    /// Deliveries wait, so it needs no turn.
    NotNeeded,
    NotAcquired,
}

/// One update.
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

    /// Returns whether deliveries wait in a partition that only this process reads, and that has had no other log.
    fn can_use_fast_path(&self, log: &LogReader) -> bool {
        let archives = ArchivedCheckpoints::of(
            &log.subscription,
            self.poll.stored(&self.observation.progress.partition),
        );
        !self.checks().is_empty() && self.observation.kind == PartitionKind::Owned && archives.is_empty()
    }

    /// Gives a checkpoint its [first anchor](needs_first_anchor) if deliveries wait, and it has no gap.
    async fn anchor_first_delivery(&self, log: &LogReader, ledger: &mut Ledger) {
        let row = ledger.row();
        let is_needed = needs_first_anchor(self.observation.kind, row) && self.observation.progress.floor <= row.next;
        let Some(first) = self.checks().first().filter(|_| is_needed) else {
            return;
        };
        // Otherwise, the delivery may be from a former log.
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
    /// Gives up if deliveries arrive meanwhile.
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

    /// Notes that this consumer does not watch the database for a while.
    pub(super) fn end_window(&mut self) {
        self.window_state = None;
        self.ctx.gate.partitions.lock().close(&self.name);
    }

    pub(super) fn survey(&mut self) -> Option<&mut Survey> {
        self.window_state.as_mut()?.survey.as_mut()
    }

    /// Returns whether no other shard can have passed more than these checkpoints say.
    pub(super) fn has_checked_other_shards(&self, stored: &[Checkpoint]) -> bool {
        let TaskContext { shard, shards, .. } = self.ctx;
        shards
            .ready_sharding(shard, stored, &self.name, self.sharding)
            .is_some()
            && (self.window_state.is_some() || !shards.needs_peer_check())
    }

    /// Moves the checkpoint on. Call this as soon as the round has returned.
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
        // The next owner of the partition may have opened the checkpoint already, and must find it open.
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
        // A member that has lost its partition without knowing it gets nothing more, and must not disturb the next owner.
        let is_unchanged =
            |(last, since): &(LogProgress, Instant)| last == progress && since.elapsed() < TAKEOVER_TIMEOUT;
        let has_work = !update.checks().is_empty() || stored.is_some_and(|row| row.next < progress.floor);
        self.taken_over = self
            .taken_over
            .take()
            .filter(|takeover| is_unchanged(takeover) && !has_work);
        let is_unprotected = self.has_unprotected_commits(stored, &update.observation);
        // A short run must also close what a crash has left open, unless the next owner has written it.
        let is_orphaned = stored.is_some_and(|row| self.found_open_written_at == Some(row.written_at));
        // The others rule reruns out for as long as they do not know the ids of this process.
        let is_awaited =
            (update.id_change.zip(stored)).is_some_and(|(change, row)| change.is_waiting_for(row, ctx.process_id));
        match sharding {
            Some(sharding) if is_unprotected || is_orphaned || is_awaited => self.start_window(&update, sharding).await,
            _ if progress.is_over => Ok(UpdateOutcome::Revoked),
            _ if self.taken_over.is_some() => {
                // This process may be the true owner. A closed lane would let another partition use up the prefetch.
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

    /// Returns whether the checkpoint needs an update after a failover, even if this process is giving up the partition.
    /// Its last commits may be on the new primary, whose older checkpoint may neither delay purges nor show its ids.
    fn has_unprotected_commits(&self, stored: Option<&Checkpoint>, observation: &PartitionObservation<'_>) -> bool {
        let Some(window) = &self.failed_over_window else {
            return false;
        };
        stored.is_none_or(|row| {
            row.next < observation.progress.floor && (!row.is_open || window.has_commits_after(observation, row))
        })
    }

    /// During a gap, neither of two members fetches, so neither learns who the owner is. Each would interrupt the other's repair.
    fn yields_to(&self, row: &Checkpoint, observation: &PartitionObservation<'_>) -> bool {
        let is_other_active = row.is_open && observation.now < row.written_at + REPAIR_WRITE_INTERVAL;
        let remains = |(end, since): (u64, Instant)| row.next < end && since.elapsed() < TAKEOVER_TIMEOUT;
        is_other_active && !observation.progress.is_over && self.yielded_gap.is_some_and(remains)
    }

    /// Continues a track.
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
        // An owner learns late that its log was replaced, and a scan would mix the anchors of both.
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
            // An earlier message without a record is no sign of another database.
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
            // On a slow database, most writes lose against those of other processes. The next one that wins must have findings.
            self.plan_survey(observation, &verified);
            let may_admit = !has_gap && !needs_first_anchor(observation.kind, &verified);
            return Ok(UpdateOutcome::WriteConflict(may_admit.then(|| Box::new(verified))));
        }
        if let Some(state) = self.window_state.as_mut().filter(|_| has_permit) {
            state.anchors_verified_at = Some(Instant::now());
        }
        Ok(self.finish_update(update, ledger, resume))
    }

    /// Writes the checkpoint if it has changed, and logs its reports. If it covers more than `before`, the seal gets a time
    /// after these `commit_ticket` first. Returns `false` if the write has failed its comparison.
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
        // The first write of a track also shows that the database is still the one that was read.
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

    /// Says what follows from a checkpoint that is written.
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

/// An idle checkpoint is written now and then, so that purges do not wait for it.
fn is_worth_writing(stored: &Checkpoint, new: &Checkpoint, heartbeat: Duration) -> bool {
    let mut same_but_later = stored.clone();
    same_but_later.complete_at = new.complete_at;
    same_but_later != *new || new.complete_at >= stored.complete_at + heartbeat
}
