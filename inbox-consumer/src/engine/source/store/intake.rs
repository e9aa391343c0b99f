//! [`Intake`]: turns a message dequeued from the store into a job.

use std::time::Duration;

use inbox_core::for_consumers::queue::{Notes, StartMark};
use inbox_core::store::internal::{LogThrottle, cut_text};
use inbox_core::{Error, ErrorKind, PendingMessage, PendingState, Update};
use tokio::time::Instant;

use super::crashes::{Verdict, verdict};
use super::skips::{Skip, Skips};
use crate::engine::job::class::Tenant;
use crate::engine::job::failure::FinalFailure;
use crate::engine::job::runs::is_recurring_run;
use crate::engine::job::{BatchLimit, Job, JobState, Origin, Task, log};
use crate::engine::options::{Sources, StepMode};
use crate::engine::parts::Parts;
use crate::engine::source::sharding::shard_of;
use crate::engine::worker::duplicates;

/// The minimum interval between log lines about takeovers. One crash can leave thousands of messages behind.
const TAKEOVER_LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Intake<'p> {
    parts: &'p Parts,
    skips: Skips,
    late_id_warnings: LogThrottle,
    takeover_logs: LogThrottle,
}

pub(super) enum Prepared {
    Job(Job),
    /// We cannot run the job, so it goes straight back to the store with this update.
    Skip {
        job: Job,
        update: Update,
        is_overdue: bool,
    },
}

impl<'p> Intake<'p> {
    pub(super) fn new(parts: &'p Parts) -> Self {
        Self {
            parts,
            skips: Skips::default(),
            late_id_warnings: LogThrottle::new(log::WARNINGS_PER_INTERVAL),
            takeover_logs: LogThrottle::default(),
        }
    }

    pub(super) fn prepare(&mut self, shard: usize, mut pending: PendingMessage) -> Prepared {
        let (parts, options) = (self.parts, &self.parts.options);
        let (attempts, mut notes) = (pending.message.attempt, pending.read_notes());
        pending.blocks_key = options.blocks_keys && pending.ordering_key.is_some() && !is_recurring_run(&pending);
        pending.message.attempt = attempts.saturating_add(1);
        let mut job = JobState::new(pending, Origin::Store, options.store_batch(), Instant::now());
        job.shard = shard;
        if job.pending.state == PendingState::Running {
            self.log_takeover(&job);
            // A relay runs no handler that could have caused the crash.
            notes.mark = notes.mark.or((!options.is_relay()).then_some(StartMark::Watched));
        }
        if notes.mark.is_some() {
            self.keep_on_release(&job, attempts, &notes);
        }

        match self.skips.check(parts, &job, &notes) {
            Some(Skip::Move { update, is_overdue }) => {
                return Prepared::Skip {
                    job,
                    update,
                    is_overdue,
                };
            }
            Some(Skip::Fail(error)) => job.task = Task::Fail(error),
            // The job may only move to its route's backlog, and must not look stranded there.
            None if notes.skipped_at.is_some() => {
                (notes.skipped_at, notes.unrouted) = (None, None);
                job.pending.notes = notes.to_json();
                self.keep_on_release(&job, attempts, &notes);
            }
            None => {}
        }
        duplicates::find_late_id(parts, &mut job, &self.late_id_warnings);
        job.set_policy(options.policy_for(job.message()));
        let lane = job.pending.read_lane();
        job.class.is_from_backlog =
            job.class.route.is_some() && options.policies.route_of(&lane.owner) == job.class.route;
        job.class.priority = lane.priority;
        job.class.tenant = notes.tenant.as_deref().map_or(Tenant::NONE, Tenant::from_hash);
        if let Err(error) = self.check_shard(&job) {
            job.task = Task::Fail(error);
        }
        if !matches!(job.task, Task::Handle) {
            return Prepared::Job(job);
        }
        let is_leased_step = options.step_for(job.policy.as_deref()) == StepMode::Leased;
        let verdict = verdict(notes.mark, attempts, job.retry(options.retry), is_leased_step);
        if verdict != Verdict::Run(job.message().attempt, None) {
            self.keep_on_release(&job, attempts, &notes);
            self.apply_verdict(&mut job, verdict, attempts);
        }
        Prepared::Job(job)
    }

    /// Makes sure that the job gets these values if it goes back to the store unstarted. That undoes a recorded start,
    /// and keeps the knowledge that the job's previous lease had expired.
    fn keep_on_release(&self, job: &Job, attempts: u32, notes: &Notes) {
        let release = Update::release(job.message().lease());
        let leases = &self.parts.shards[job.shard].leases;
        leases.set_release(release.attempts(attempts).notes(notes.to_json()));
    }

    /// Logs that we dequeued a message whose lease had expired. That does not prove a crash, because the previous
    /// holder may only have stalled or lost its connection.
    fn log_takeover(&self, job: &Job) {
        if self.takeover_logs.allows(TAKEOVER_LOG_INTERVAL) {
            tracing::info!(
                group = %job.pending.group,
                message_id = &*cut_text(&job.message().original_id),
                subject = &*cut_text(&job.message().subject),
                attempt = job.message().attempt,
                "taking over a message whose lease expired; its instance may have crashed or stalled (logged at most \
                 once a minute)"
            );
        }
    }

    fn apply_verdict(&self, job: &mut Job, verdict: Verdict, attempts: u32) {
        job.set_attempt(if let Verdict::Run(attempt, _) = verdict {
            attempt
        } else {
            attempts
        });
        if let Verdict::Run(_, mark) = verdict {
            job.start_mark = mark;
        } else {
            let text = format!(
                "the last attempt did not finish; the process may have crashed. {}",
                job.pending.error
            );
            let error = Error::new(ErrorKind::Handler, text);
            if verdict == Verdict::Dead || !job.may_handle_failure() {
                job.task = Task::Fail(error);
                return;
            }
            self.parts.counts.failed(job, &error);
            job.switch_to_failure_handler(FinalFailure {
                error,
                was_interrupted: true,
            });
            job.start_mark = Some(StartMark::Final);
        }
        // In a batch, a crash in an earlier handler would count against this job, which never started.
        job.batch_limit = BatchLimit::AtMost(1);
        // A failure handler decodes the same payload, so it may crash the process too.
        if matches!(job.start_mark, Some(StartMark::Alone | StartMark::Final)) {
            job.isolate();
        }
    }

    /// Fails if the message is stored in a different shard than the shard function now selects.
    ///
    /// If we processed it here, only this shard would record its id. A redelivery would go to the other shard, look new
    /// there, and be processed again.
    fn check_shard(&self, job: &Job) -> Result<(), Error> {
        let Parts { options, shards, .. } = self.parts;
        // The shard function applies only to broker messages. A message that the application enqueued, or that a timer
        // created, belongs to the shard whose transaction created it.
        let is_from_timer = || job.message().origin.is_empty() && job.message().due_at().is_some();
        if options.sources == Sources::Store || is_from_timer() {
            return Ok(());
        }
        let shard = job.shard;
        let expected = shard_of(options.shard.as_ref(), shards.len(), job.message()).map_err(Error::poison)?;
        if expected != shard {
            let text = format!("it is stored in shard {shard} but belongs to shard {expected}; publish it again");
            return Err(Error::poison(text));
        }
        Ok(())
    }
}
