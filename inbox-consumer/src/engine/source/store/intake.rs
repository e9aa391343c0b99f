//! [`Intake`]: turns a message dequeued from the store into a job.

use std::time::Duration;

use inbox_core::for_consumers::timers::Slot;
use inbox_core::store::internal::cut_text;
use inbox_core::uuid::Uuid;
use inbox_core::{Error, ErrorKind, PendingMessage, PendingState};

use super::crashes::{Verdict, crash_verdict, was_already_dead};
use super::unknown_type::UnknownTypes;
use crate::engine::job::failure::FinalFailure;
use crate::engine::job::log::WarningBudget;
use crate::engine::job::{Job, JobState, Origin, Task, WaitLocation};
use crate::engine::options::Sources;
use crate::engine::outage::LogThrottle;
use crate::engine::parts::Parts;
use crate::engine::source::sharding::shard_of;
use crate::engine::worker::{NextConsumer, Postponed, duplicates};

/// The minimum interval between log lines about takeovers. One crash can leave thousands of messages behind.
const TAKEOVER_LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Intake<'p> {
    parts: &'p Parts,
    pub(super) unknown_types: UnknownTypes,
    late_id_warnings: WarningBudget,
    takeover_logs: LogThrottle,
}

pub(super) enum IntakeResult {
    Job(Job),
    /// The message's last attempt was interrupted, probably by a crash. It goes straight back to the store, with a note
    /// about the interruption in its error.
    ///
    /// A dequeue returns such a message by itself, so we hold no later message with its key that could overtake it.
    Interrupted(Postponed),
}

impl<'p> Intake<'p> {
    pub(super) fn new(parts: &'p Parts) -> Self {
        Self {
            parts,
            unknown_types: UnknownTypes::default(),
            late_id_warnings: WarningBudget::new(),
            takeover_logs: LogThrottle::default(),
        }
    }

    pub(super) fn receive(&mut self, shard: usize, mut pending: PendingMessage) -> IntakeResult {
        let options = &self.parts.options;
        pending.blocks_key = options.blocks_keys && pending.ordering_key.is_some() && !is_recurring_run(&pending);
        let mut job = JobState::new(pending, Origin::Store, options.store_batch());
        job.shard = shard;
        self.log_takeover(&job);
        duplicates::find_late_id(self.parts, &mut job, &mut self.late_id_warnings);
        job.policy = options.policy_for(job.message());
        if let Err(error) = self.check_shard(&job) {
            job.task = Task::Fail(error);
        } else if let Some(task) = self.unknown_types.task(options, &job) {
            job.task = task;
        } else if options.counts_crashes {
            return self.apply_crash_verdict(job);
        }
        IntakeResult::Job(job)
    }

    /// Logs that we dequeued a message whose lease had expired. That does not prove a crash, because the previous
    /// holder may only have stalled or lost its connection.
    fn log_takeover(&self, job: &Job) {
        // A message that is suspected of causing crashes is stored as `Running` before anyone has leased it.
        let had_lease = job.pending.state == PendingState::Running && job.message().attempt > 1;
        if had_lease && self.takeover_logs.allows(TAKEOVER_LOG_INTERVAL) {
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

    fn apply_crash_verdict(&self, mut job: Job) -> IntakeResult {
        let options = &self.parts.options;
        let attempts = job.retry(options.retry).attempts();
        let is_last_lease = options.is_leased() && job.message().attempt == attempts;
        match crash_verdict(&job.pending, attempts, options.is_leased()) {
            Verdict::Run | Verdict::RunAgain if is_last_lease => job.wait_location = WaitLocation::Store,
            Verdict::Run => {}
            Verdict::RunAgain => job.wait_location = WaitLocation::Process,
            Verdict::RunAlone => {
                job.wait_location = WaitLocation::Process;
                job.isolate();
            }
            Verdict::MarkInterrupted => {
                // With leased steps (pre-transaction hooks), the attempt limit is strict. The same crash may have left
                // another message with only its last attempt. That message must run alone, and a second crash while it
                // waits would use up the attempt. Delay this message so that the other runs first. After one renewal
                // interval, all leases of the crashed process have expired.
                let delay = if options.is_leased() {
                    self.parts.shards[job.shard].leases.renewal_interval()
                } else {
                    Duration::ZERO
                };
                return IntakeResult::Interrupted(Postponed {
                    lease: job.message().lease(),
                    reason: job.stored_error().with_interruption(),
                    delay,
                    next_consumer: NextConsumer::Any,
                });
            }
            Verdict::Dead => {
                let previous_error = job.stored_error().without_interruption();
                let text = format!("the last attempt did not finish; the process may have crashed. {previous_error}");
                let error = Error::new(ErrorKind::Handler, text);
                if job.may_handle_failure() && !was_already_dead(&job.pending, attempts, options.is_leased()) {
                    self.parts.counts.failed(&job, &error);
                    job.switch_to_failure_handler(FinalFailure {
                        error,
                        was_interrupted: true,
                    });
                    // The failure handler decodes the same payload, so it may crash the process too.
                    job.wait_location = WaitLocation::Process;
                    job.isolate();
                } else {
                    job.task = Task::Fail(error);
                }
            }
        }
        IntakeResult::Job(job)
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

/// Returns whether a pending message is a run of a schedule or of `Inbox::request_run`. The key of such runs only keeps
/// them from overlapping, and one failed run must not stop all later ones.
fn is_recurring_run(pending: &PendingMessage) -> bool {
    let (Some(key), message) = (&pending.ordering_key, &pending.message) else {
        return false;
    };
    // A requested run has the job's name as its key, and `NAME@UUID` as its id.
    let is_requested = |(name, suffix)| name == key && Uuid::try_parse(suffix).is_ok() && message.due_at().is_some();
    message.original_id.rsplit_once('@').is_some_and(is_requested) || *key == Slot::runs_key(&message.subject)
}
