//! [`Worker`]: the phases of a batch before, between and after the calls into application code.
//!
//! The methods return boxed futures to save compile time. Their caller is generic over the handler, so an `async fn`
//! would be compiled again for each handler type.

use std::mem;

use futures_util::future::BoxFuture;
use inbox_core::for_consumers::queue::StartMark;
use inbox_core::{ErrorKind, Result};
use tokio::time::Instant;

use super::apply::{ResultCollector, WorkerOutput};
use super::calls::StepCall;
use super::transaction::{self, Abort};
use super::{admission, diagnosis, duplicates, stale, tombstones};
use crate::engine::job::decision::{Context, Decision, Suspicion, TxOutcome, decide};
use crate::engine::job::{Job, Progress, Stepped, Task, WaitingFor};
use crate::engine::options::StepMode;
use crate::engine::options::tombstones::is_tombstone;
use crate::engine::outage::EffectSnapshot;
use crate::engine::parts::throttle::ThrottlePermit;
use crate::engine::parts::{Parts, Shard};
use crate::engine::scheduler::{Batch, Reservation, Source};
use crate::engine::store::AnyTx;

pub(super) struct Worker<'p> {
    parts: &'p Parts,
    pub(super) shard: &'p Shard,
    pub(super) jobs: Vec<Job>,
    /// The jobs that will not run in this transaction, because they must wait for a rate limit, a concurrency limit or
    /// an earlier message with their ordering key.
    waiting: Vec<(Job, Decision)>,
    reservation: Reservation,
    /// The mark with which we recorded the start of the batch's only job.
    start_mark: Option<StartMark>,
    /// Set if the batch's [preview](transaction::preview) has failed. Neither the steps nor the transaction then run.
    failed_preview: Option<Abort>,
    /// Counts this transaction toward the limit on concurrent transactions. Acquired just before the transaction
    /// begins.
    throttle_permit: Option<ThrottlePermit<'p>>,
    /// When this process last committed a handler's writes, as of the start of this transaction. If this transaction
    /// fails, a recent commit suggests that the store is healthy and a message is to blame.
    snapshot: EffectSnapshot,
    started: Instant,
}

impl<'p> Worker<'p> {
    /// Creates the worker for a batch, and separates out the jobs that must wait for a rate or concurrency limit. If
    /// a delivery has a step, also finds out whether that step should run.
    pub(super) fn admit(parts: &'p Parts, Batch { mut jobs, reservation }: Batch) -> BoxFuture<'p, Result<Self>> {
        Box::pin(async move {
            let started = Instant::now();
            let shard = &parts.shards[reservation.shard];
            if jobs.iter().any(|job| is_tombstone(job.message())) {
                Box::pin(tombstones::check(&parts.options, shard, &mut jobs)).await?;
            }
            if parts.options.step != StepMode::None && jobs.iter().any(|job| job.late_id.is_some()) {
                Box::pin(duplicates::fail_before_steps(shard, &mut jobs)).await;
            }
            let rates = parts.rates.as_deref();
            let mut waiting = if rates.is_some() || !parts.options.policies.limited_routes.is_empty() {
                Box::pin(admission::admit(rates, shard, &mut jobs)).await
            } else {
                Vec::new()
            };
            // A job with a start mark has a batch of its own.
            let start_mark = jobs.first().and_then(|job| job.start_mark);
            if let Some(job) = jobs.first_mut().filter(|_| start_mark.is_some()) {
                if !Box::pin(admission::record_start(shard, job)).await? {
                    waiting.extend(jobs.pop().map(|job| (job, Decision::Abandon)));
                }
            }
            let mut worker = Self {
                parts,
                shard,
                jobs,
                waiting,
                reservation,
                start_mark,
                failed_preview: None,
                throttle_permit: None,
                snapshot: shard.health.effects.snapshot(),
                started,
            };
            worker.reset_progress();
            if worker.jobs.iter().any(|job| job.needs_preview()) {
                worker.failed_preview = Box::pin(worker.preview()).await.err();
            }
            Ok(worker)
        })
    }

    fn reset_progress(&mut self) {
        for job in &mut self.jobs {
            job.exceeded_timeout = None;
            job.progress = match &job.task {
                Task::Fail(error) => Progress::Failed(error.clone()),
                _ => Progress::Untouched,
            };
        }
        self.parts.acks.mark_revoked(&mut self.jobs);
    }

    async fn preview(&mut self) -> Result<(), Abort> {
        self.check_progress()?;
        let Parts { options, commits, .. } = self.parts;
        transaction::preview(self.shard, options, &commits.next, &mut self.jobs).await
    }

    /// Returns the jobs that have to run their step (the application's hook that runs before the transaction).
    pub(super) fn step_calls(&mut self) -> Vec<StepCall<'_>> {
        let parts = self.parts;
        let mut calls = Vec::new();
        if self.failed_preview.is_some() {
            return calls;
        }
        for job in &mut self.jobs {
            if matches!(job.progress, Progress::Revoked | Progress::Failed(_)) {
                continue;
            }
            let previewed = mem::replace(&mut job.progress, Progress::Untouched);
            match job.task {
                Task::Handle if parts.options.step == StepMode::None => job.prepared = Some(Stepped::default()),
                // The transaction will skip the message as a duplicate, or park it behind its key.
                Task::Handle if job.needs_preview() && !matches!(previewed, Progress::Claimed) => {}
                Task::Handle if job.prepared.is_none() => calls.push(StepCall { parts, job }),
                _ => {}
            }
        }
        calls
    }

    /// Begins the transaction, claims the messages, and stores those that must wait or become dead letters. We run
    /// these statements before any handler, because a handler may change the connection's settings.
    pub(super) fn begin(&mut self) -> BoxFuture<'_, Result<AnyTx, Abort>> {
        Box::pin(async move {
            self.failed_preview.take().map_or(Ok(()), Err)?;
            self.check_progress()?;
            // The throttle has one permit per worker, and suspects must not wait for a worker.
            if !self.reservation.stores_suspects {
                self.throttle_permit = Some(self.shard.throttle.acquire().await);
            }
            self.snapshot = self.shard.health.effects.snapshot();
            let Parts { options, commits, .. } = self.parts;
            let inbox = &self.shard.inbox;
            let mut tx =
                transaction::begin_and_claim(self.shard, inbox, options, &commits.next, &mut self.jobs).await?;
            let lacks_step = |job: &Job| job.needs_preview() && matches!(job.progress, Progress::Claimed);
            let written = async {
                transaction::park(self.parts, inbox, &mut tx, &mut self.jobs).await?;
                transaction::write_outcomes(options, inbox, &mut tx, &self.jobs).await
            };
            match written.await {
                // We skipped a step, but the key has been unblocked or the other claim rolled back since the preview.
                Ok(()) if self.jobs.iter().any(lacks_step) => {
                    Err(transaction::roll_back(inbox, tx, Abort::Messages).await)
                }
                Ok(()) => Ok(tx),
                Err(abort) => Err(transaction::roll_back(inbox, tx, abort).await),
            }
        })
    }

    /// Fails unless there are jobs, and all of them are ready for a transaction.
    fn check_progress(&self) -> Result<(), Abort> {
        if self.jobs.is_empty() {
            return Err(Abort::Messages);
        }
        self.jobs.iter().try_for_each(|job| match &job.progress {
            Progress::Untouched => Ok(()),
            Progress::Failed(error) => Err(Abort::Application(error.clone())),
            _ => Err(Abort::Messages),
        })
    }

    /// Commits if the handlers have succeeded, and otherwise rolls back.
    pub(super) fn end(&mut self, tx: AnyTx, handled: Result<(), Abort>) -> BoxFuture<'_, Result<(), Abort>> {
        Box::pin(async move {
            let inbox = &self.shard.inbox;
            if let Err(abort) = handled {
                return Err(Box::pin(stale::roll_back(inbox, tx, &mut self.jobs, abort)).await);
            }
            let fetched = if self.reservation.source == Source::Broker {
                self.jobs.len()
            } else {
                0
            };
            let commits = &self.parts.commits;
            let commit = transaction::commit(inbox, &commits.next, tx, &self.jobs);
            commits.run(fetched, commit).await
        })
    }

    /// Decides what happens to each message, and carries that out.
    pub(super) fn finish(mut self, result: Result<(), Abort>) -> BoxFuture<'p, Result<WorkerOutput>> {
        Box::pin(async move {
            self.release_throttle(result.as_ref().err()).await;
            let outcome = match result {
                Ok(()) => {
                    self.shard.health.record_response();
                    TxOutcome::Committed
                }
                Err(abort) => {
                    self.reservation.permit = None;
                    let outcome =
                        Box::pin(diagnosis::diagnose(self.shard, &mut self.jobs, abort, self.snapshot)).await?;
                    let elapsed = self.snapshot.taken_at.elapsed();
                    self.shard.lock_timeouts.record(&outcome, &self.jobs, elapsed);
                    outcome
                }
            };
            if matches!(outcome, TxOutcome::Committed) && self.jobs.iter().any(|job| self.has_effect(job)) {
                self.shard.health.effects.record_commit(self.snapshot.taken_at);
                self.shard.health.space.record_success();
            }
            self.apply_decisions(outcome).await
        })
    }

    /// Returns whether committing this job shows that the store is healthy enough for handlers to write to it.
    ///
    /// A message without a handler normally shows nothing, because it writes only to the inbox's own tables. It does
    /// count if it previously failed because the store was full.
    fn has_effect(&self, job: &Job) -> bool {
        let selector = self.parts.options.has_handler.as_ref();
        let has_handler = || selector.is_none_or(|has_handler| has_handler.0(job.message()));
        matches!(job.progress, Progress::Handled) && (job.waiting_for == Some(WaitingFor::Space) || has_handler())
    }

    async fn release_throttle(&mut self, abort: Option<&Abort>) {
        let Some(permit) = self.throttle_permit.take() else {
            return;
        };
        match abort.and_then(Abort::conflict) {
            None => permit.end_without_conflict(),
            Some(error)
                if error.kind() == ErrorKind::Conflict
                    && self.jobs.iter().all(|job| job.conflicts.is_below_threshold()) =>
            {
                permit.end_in_conflict().await;
            }
            // A lock timeout or repeated conflicts mean that some transaction is holding a row for a long time. Running
            // fewer transactions at once would not free that row, so do not report this conflict to the throttle.
            Some(_) => drop(permit),
        }
    }

    async fn apply_decisions(self, outcome: TxOutcome) -> Result<WorkerOutput> {
        let Self {
            parts, jobs, started, ..
        } = self;
        let last_handled = jobs.iter().rposition(|job| matches!(job.progress, Progress::Handled));
        let context = Context {
            outcome,
            batch_size: jobs.len(),
            handled: last_handled.map_or(0, |last| last + 1),
            suspicion: jobs.iter().map(|job| Suspicion::of(&job.progress)).max(),
            elapsed: started.elapsed(),
            tx_elapsed: self.snapshot.taken_at.elapsed(),
            has_recent_commits: self.snapshot.has_recent_effect(),
            retry: parts.options.retry,
            wait_mode: parts.options.wait_mode,
        };
        let mut results = ResultCollector::new(parts, self.shard);
        let mut applied = Ok(());
        for job in jobs {
            let decision = decide(&job, &context);
            if let Some(limiter) = parts.rates.as_ref().filter(|_| has_not_run(&job)) {
                limiter.refund(job.policy.as_deref()).await;
            }
            // Keep going after an error. A handler's own `COMMIT` may have recorded later messages without running
            // them. Their redeliveries would be skipped as duplicates, so they are lost unless `apply` stores them.
            applied = applied.and(results.apply(job, decision).await);
        }
        if let (Some(mark), [job]) = (self.start_mark, results.requeued()) {
            applied = applied.and(Box::pin(admission::suspend_isolation(self.shard, job, mark)).await);
        }
        for (job, decision) in self.waiting {
            applied = applied.and(results.apply(job, decision).await);
        }
        results.report();
        applied.map(|()| results.into_output(self.reservation, started.elapsed()))
    }
}

/// Returns whether the job's handler was meant to run but was never called. Such a job should not count against its
/// rate limits.
const fn has_not_run(job: &Job) -> bool {
    matches!(job.task, Task::Handle) && !job.progress.has_run()
}
