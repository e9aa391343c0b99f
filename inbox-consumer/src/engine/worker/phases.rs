//! [`Worker`]: all that happens to a batch before, between and after the calls of the application's code.
//!
//! The methods return boxed futures, because the caller of an `async fn` would compile its body again.

use futures_util::future::BoxFuture;
use inbox_core::{ErrorKind, Result};
use tokio::time::Instant;

use super::apply::{Results, Worked};
use super::calls::StepCall;
use super::transaction::{self, Abort};
use super::{admission, copies, ending, stale};
use crate::engine::job::decision::{Context, Decision, Ending, Suspicion, decide};
use crate::engine::job::{Awaited, Job, Origin, Progress, Stepped, Task};
use crate::engine::options::StepMode;
use crate::engine::outage::Evidence;
use crate::engine::parts::throttle::Pass;
use crate::engine::parts::{Parts, Shard};
use crate::engine::scheduler::{Batch, Reservation, Source};
use crate::engine::store::AnyTx;

pub(super) struct Worker<'p> {
    parts: &'p Parts,
    pub(super) shard: &'p Shard,
    pub(super) jobs: Vec<Job>,
    /// The jobs that were not admitted.
    waiting: Vec<(Job, Decision)>,
    reservation: Reservation,
    /// Set when the transaction begins.
    pass: Option<Pass<'p>>,
    /// Renewed when the transaction begins.
    evidence: Evidence,
    started: Instant,
}

impl<'p> Worker<'p> {
    /// Takes a batch, except for the jobs that have to wait for a limit or a cap.
    pub(super) fn admit(parts: &'p Parts, Batch { mut jobs, reservation }: Batch) -> BoxFuture<'p, Self> {
        Box::pin(async move {
            let started = Instant::now();
            let shard = &parts.shards[reservation.shard];
            if parts.options.step != StepMode::None && jobs.iter().any(|job| job.late_id.is_some()) {
                Box::pin(copies::fail_before_steps(shard, &mut jobs)).await;
            }
            let waiting = if parts.limits.is_some() || !parts.options.policies.caps.is_empty() {
                Box::pin(admission::admit(parts.limits.as_deref(), shard, &mut jobs)).await
            } else {
                Vec::new()
            };
            Self {
                parts,
                shard,
                jobs,
                waiting,
                reservation,
                pass: None,
                evidence: shard.health.effects.evidence(),
                started,
            }
        })
    }

    /// Resets the progress of the jobs, and returns those that need their step.
    pub(super) fn step_calls(&mut self) -> Vec<StepCall<'_>> {
        let parts = self.parts;
        let mut calls = Vec::new();
        for job in &mut self.jobs {
            job.progress = Progress::Untouched;
            job.blocked_beyond = None;
            match (&job.task, job.origin) {
                (_, Origin::Broker(delivery)) if !parts.acks.is_current(delivery) => job.progress = Progress::Revoked,
                (Task::Fail(error) | Task::PassOn(error), _) => job.progress = Progress::Failed(error.clone()),
                (Task::Handle, _) if parts.options.step == StepMode::None => job.prepared = Some(Stepped::default()),
                (Task::Handle, _) if job.prepared.is_none() => calls.push(StepCall { parts, job }),
                _ => {}
            }
        }
        calls
    }

    /// Begins the transaction, and runs all statements of the inbox. Handlers may change the connection's settings afterwards.
    pub(super) fn begin(&mut self) -> BoxFuture<'_, Result<AnyTx, Abort>> {
        Box::pin(async move {
            self.check_progress()?;
            self.pass = Some(self.shard.throttle.enter().await);
            self.evidence = self.shard.health.effects.evidence();
            let Parts { options, commits, .. } = self.parts;
            let inbox = &self.shard.inbox;
            let mut tx = transaction::begin_and_claim(self.shard, options, &commits.next, &mut self.jobs).await?;
            match transaction::park(inbox, &mut tx, &mut self.jobs).await {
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
    pub(super) fn finish(mut self, outcome: Result<(), Abort>) -> BoxFuture<'p, Result<Worked>> {
        Box::pin(async move {
            self.leave_throttle(outcome.as_ref().err()).await;
            let ending = match outcome {
                Ok(()) => {
                    self.shard.health.answered();
                    Ending::Committed
                }
                Err(abort) => {
                    self.reservation.permit = None;
                    let ending = Box::pin(ending::diagnose(self.shard, &mut self.jobs, abort, self.evidence)).await?;
                    let took = self.evidence.taken_at.elapsed();
                    self.shard.lock_timeouts.note(&ending, &self.jobs, took);
                    ending
                }
            };
            if matches!(ending, Ending::Committed) && self.jobs.iter().any(|job| self.has_effect(job)) {
                self.shard.health.effects.note_commit(self.evidence.taken_at);
                self.shard.health.space.was_enough();
            }
            self.apply_decisions(ending).await
        })
    }

    /// Returns whether the commit of a job shows that the store takes effects. So does one for which it had no space before.
    fn has_effect(&self, job: &Job) -> bool {
        let selector = self.parts.options.has_handler.as_ref();
        let has_handler = || selector.is_none_or(|has_handler| has_handler.0(job.message()));
        matches!(job.progress, Progress::Handled) && (job.awaits == Some(Awaited::Space) || has_handler())
    }

    async fn leave_throttle(&mut self, abort: Option<&Abort>) {
        let Some(pass) = self.pass.take() else { return };
        match abort.and_then(Abort::conflict) {
            None => pass.end_without_conflict(),
            Some(error)
                if error.kind() == ErrorKind::Conflict && self.jobs.iter().all(|job| job.conflicts.are_few()) =>
            {
                pass.end_in_conflict().await;
            }
            // Something holds a row, so fewer transactions would only slow the other messages down.
            Some(_) => drop(pass),
        }
    }

    async fn apply_decisions(self, ending: Ending) -> Result<Worked> {
        let Self {
            parts, jobs, started, ..
        } = self;
        let last_handled = jobs.iter().rposition(|job| matches!(job.progress, Progress::Handled));
        let context = Context {
            ending,
            size: jobs.len(),
            handled: last_handled.map_or(0, |last| last + 1),
            suspicion: jobs.iter().map(|job| Suspicion::of(&job.progress)).max(),
            took: started.elapsed(),
            transaction_took: self.evidence.taken_at.elapsed(),
            others_commit: self.evidence.has_recent_effect(),
            retry: parts.options.retry,
            patience: parts.options.patience,
        };
        let mut results = Results::new(parts, self.shard);
        let mut applied = Ok(());
        for job in jobs {
            let decision = decide(&job, &context);
            if let Some(limits) = parts.limits.as_ref().filter(|_| has_not_run(&job)) {
                limits.give_back(job.policy.as_deref()).await;
            }
            // Continue after an error, because later messages may have a record and need a pending message.
            applied = applied.and(results.apply(job, decision).await);
        }
        for (job, decision) in self.waiting {
            applied = applied.and(results.apply(job, decision).await);
        }
        results.report();
        applied.map(|()| results.into_worked(self.reservation, started.elapsed()))
    }
}

/// Returns whether a job was admitted by its rate limits, but its handler has not run.
const fn has_not_run(job: &Job) -> bool {
    matches!(job.task, Task::Handle) && !job.progress.has_run()
}
