//! [`Job`]: a message that the consumer works on.

pub(crate) mod class;
pub(crate) mod conflicts;
pub(crate) mod decision;
pub(crate) mod failure;
mod lane;
pub(crate) mod late_id;
pub(crate) mod log;
pub(crate) mod reread;
pub(crate) mod runs;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::queue::{IdNote, Notes, StartMark};
use inbox_core::for_consumers::{AgeHint, HandlerProgress};
use inbox_core::{Delivery, Error, Fingerprint, Message, MessageId, PendingMessage, Processed};
use tokio::time::Instant;
use tracing::Span;

use crate::broker::aliases::Aliases;
use crate::engine::job::class::Class;
use crate::engine::job::conflicts::Conflicts;
use crate::engine::job::late_id::{LateId, LikelyDuplicate};
use crate::engine::options::policy::Policy;
use crate::engine::options::retries::Retries;
use crate::engine::options::{Comparison, StepMode};
use crate::engine::outage::Outage;

/// A message that the consumer works on.
///
/// Boxed, because jobs move through several queues.
pub(crate) type Job = Box<JobState>;

pub(crate) struct JobState {
    /// The message in the form of a pending row, whether or not it has been stored.
    pub(crate) pending: PendingMessage,
    /// The [size](Message::size) of the message.
    pub(crate) bytes: usize,
    pub(crate) origin: Origin,
    pub(crate) aliases: Aliases,
    pub(crate) late_id: Option<Box<LateId>>,
    /// The index of the message's shard.
    pub(crate) shard: usize,
    /// A sequence number that orders jobs by arrival. Assigned by the scheduler.
    pub(crate) arrival: u64,
    /// When the consumer got the message from the broker or the store.
    pub(crate) received_at: Instant,
    pub(crate) task: Task,
    pub(crate) trust: Trust,
    pub(crate) batch_limit: BatchLimit,
    /// Neither this job nor later jobs with its ordering key may start before this time.
    pub(crate) not_before: Option<Instant>,
    /// Set if the job is delayed until `not_before` by its route's rate limit or by a full store. Other messages should
    /// overtake the job meanwhile. Not set for the consumer-wide rate limit, which would delay them too.
    pub(crate) waiting_for: Option<WaitingFor>,
    /// Whether the job counts toward the prefetch limit while it waits for free space in the store.
    pub(crate) prefetch: Prefetch,
    pub(crate) class: Class,
    /// Set until the job's start has been recorded in the store, if it has to be.
    pub(crate) start_mark: Option<StartMark>,
    /// Whether the job is waiting in memory because its route is at its concurrency limit. If the route is still at the
    /// limit after a short time, the job normally continues its wait in the store.
    pub(crate) waits_for_permit: bool,
    /// The route's own settings, or `None` if the route uses the consumer's.
    pub(crate) policy: Option<Arc<Policy>>,
    /// The result of the route's step, an application hook that runs before the transaction. If the transaction reruns,
    /// we reuse this result, because the step can be slow or have side effects.
    pub(crate) prepared: Option<Stepped>,
    /// The kind of step that this delivery has. Not set for a message from the store.
    pub(crate) delivery_step: StepMode,
    /// Whether the route's step (its hook before the transaction) may start. Some steps must never run twice, and
    /// starting such a step sets this to `false`.
    pub(crate) may_start_step: bool,
    pub(crate) progress: Progress,
    /// Set if the handler blocked its thread and so overran its timeout in the current transaction. The value is that
    /// timeout.
    pub(crate) exceeded_timeout: Option<Duration>,
    /// Whether a worker has picked up the job before. Shutdown finishes started jobs, and returns the others to the
    /// broker or store.
    pub(crate) has_started: bool,
    pub(crate) conflicts: Conflicts,
    /// How often the job's transaction was rerun because its connection had outdated prepared statements.
    pub(crate) stale_reruns: usize,
    /// A lower bound on how long the job has waited for another transaction that claimed the same message.
    pub(crate) in_flight_for: Duration,
    /// How many store outages have interrupted the message's transactions during this attempt.
    pub(crate) interruptions: u32,
    /// Set while the job's latest transaction has failed because of a store problem. The guard reports an outage for as
    /// long as the job keeps it.
    pub(crate) outage: Option<Outage>,
    /// The span for all log events about the message.
    pub(crate) span: Span,
}

/// The result of a message's step (the hook that runs before the transaction), if it has one.
#[derive(Debug, Default)]
pub struct Stepped(pub(crate) Option<Box<dyn Any + Send + Sync>>);

/// Whether a job must move to the store before it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trust {
    Trusted,
    /// A delivery that may have crashed a process. Never set if the store cannot keep messages.
    Suspect,
}

/// What a delayed job waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitingFor {
    /// The start time that the route's rate limit has reserved for the job.
    RateLimit,
    /// Free space in the store.
    Space,
}

/// Whether a job counts toward the prefetch limit while it waits for free space in the store. Exempting the job lets
/// the consumer fetch another message in its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Prefetch {
    Counted,
    Exempt,
}

/// Where a message is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The broker waits for an ack of this delivery.
    Broker(DeliveryNumber),
    /// The consumer has the [lease](Message::lease) of a pending message.
    Store,
}

/// Identifies an unacknowledged delivery within this consumer. Later deliveries have greater numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeliveryNumber(pub(super) u64);

/// What a worker has to do with a message.
#[derive(Debug)]
pub(crate) enum Task {
    /// Run the handler, unless an earlier pending message with the same ordering key blocks this message.
    Handle,
    /// Like `Handle`, but run the route's [failure handler](failure). Holds the error of the last attempt.
    HandleFailure(Error),
    /// Fail the attempt without running the handler.
    Fail(Error),
    /// Leave the message in the store until its route's limits have room.
    JoinBacklog,
    /// Store the message as a pending row, so that the delivery can be acked.
    Park(ParkReason),
}

/// Why a message from the broker is parked (stored as a pending row).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParkReason {
    /// The attempt failed, and the next is due after this delay.
    Retry(Duration),
    /// The message was postponed by this delay. The attempt does not count.
    Postponed(Duration),
    /// The message waits until its route's limits have room.
    Throttled,
    Dead,
    /// The message may have run before, so it becomes a dead letter for an operator to [decide on](reread).
    InDoubt,
    /// The message is suspected of crashing the process. Running it from the store limits the crashes, because we
    /// then record each attempt before it starts.
    Suspect,
    /// The message has not run yet, and must run from the store. For example, an earlier message with its ordering key
    /// is still in the store, no route matches it, or the consumer runs messages only under a lease from the store.
    Unattempted,
}

/// Limits how many other messages may be processed together with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BatchLimit {
    /// Nothing else runs in this consumer, because the message may crash its process or the store.
    Alone,
    /// The message's batch may contain at most this many messages.
    AtMost(usize),
}

/// How far a message has progressed in its current transaction.
#[derive(Debug, Clone)]
pub(crate) enum Progress {
    Untouched,
    /// The message's id is already recorded as processed, possibly by an earlier message in this same transaction.
    Duplicate(PayloadMatch),
    /// Another consumer is processing the message. Holds the store's estimate of how long that will take.
    InFlight(Option<Duration>),
    Claimed,
    /// The transaction has tried to save the message in the store, to run later or as a dead letter.
    Parked(ParkReason),
    /// The handler was called and did not succeed, but we do not blame this particular message. For example, a batch
    /// handler failed without saying which message was at fault.
    Started,
    Handled,
    Failed(Error),
    LeaseLost,
    /// The message was dequeued from the store, but turns out to be processed already. For example, an earlier commit
    /// succeeded but its response was lost.
    AlreadySettled,
    /// The transaction ended early and left this message half processed. For example, a handler ran its own `COMMIT`,
    /// or Redis ran only some commands of a commit. A redelivery cannot fix that: it would be skipped as a duplicate,
    /// or would repeat effects.
    Stranded(Error),
    /// The message must become a dead letter because its id is already recorded. There are two cases:
    ///
    /// - The recorded message had a different payload, subject or type.
    /// - This message arrived without an id, and the id that we derived on retry (its [`LateId`]) is the recorded one.
    Mismatch(Error),
    /// The broker has revoked the delivery, for example in a rebalance.
    Revoked,
}

impl Progress {
    pub(crate) const fn has_run(&self) -> bool {
        matches!(self, Self::Started | Self::Handled | Self::Failed(_))
    }

    /// Returns `None` unless the message was claimed for its handler.
    pub(crate) const fn handler_progress(&self) -> Option<HandlerProgress> {
        match self {
            Self::Claimed => Some(HandlerProgress::NotStarted),
            Self::Started | Self::Failed(_) => Some(HandlerProgress::Started),
            Self::Handled => Some(HandlerProgress::Succeeded),
            _ => None,
        }
    }
}

/// Whether a duplicate has the same payload as the message that was first recorded under its id. We compare
/// fingerprints, which are hashes of the payloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PayloadMatch {
    Same,
    /// Only for a follow-up, whose duplicates can differ. Any other message becomes a dead letter.
    Different,
    /// One of the two payload hashes is missing. Or the first message came from `Inbox::enqueue`, whose hash covers
    /// different data and so is not comparable.
    NotCompared,
}

impl PayloadMatch {
    pub(crate) fn of(duplicate: Delivery, record: Processed) -> Self {
        match duplicate.fingerprint().zip(record.fingerprint) {
            Some((delivered, stored)) if delivered.has_same_payload(stored) => Self::Same,
            Some((delivered, stored)) if delivered.contradicts(stored) => Self::Different,
            _ => Self::NotCompared,
        }
    }
}

impl JobState {
    pub(crate) fn new(mut pending: PendingMessage, origin: Origin, batch: usize, received_at: Instant) -> Job {
        match origin {
            Origin::Store => AgeHint::ArrivedAt(pending.created_at).attach(&mut pending.message),
            // The age counts from the broker's time, so skip reading the clock.
            Origin::Broker(_) if pending.message.published_at.is_some() => {}
            Origin::Broker(_) => AgeHint::ArrivedAt(SystemTime::now()).attach(&mut pending.message),
        }
        pending.attach_lane_hint();
        Box::new(Self {
            span: pending.message.span(&pending.group),
            bytes: pending.message.size(),
            pending,
            origin,
            aliases: Aliases::NONE,
            late_id: None,
            shard: 0,
            arrival: 0,
            received_at,
            task: Task::Handle,
            trust: Trust::Trusted,
            batch_limit: BatchLimit::AtMost(batch),
            not_before: None,
            waiting_for: None,
            prefetch: Prefetch::Counted,
            class: Class::default(),
            start_mark: None,
            waits_for_permit: false,
            policy: None,
            prepared: None,
            delivery_step: StepMode::None,
            may_start_step: true,
            progress: Progress::Untouched,
            exceeded_timeout: None,
            has_started: false,
            conflicts: Conflicts::default(),
            stale_reruns: 0,
            in_flight_for: Duration::ZERO,
            interruptions: 0,
            outage: None,
        })
    }

    pub(crate) const fn message(&self) -> &Message {
        &self.pending.message
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.trust == Trust::Suspect
    }

    pub(crate) fn set_attempt(&mut self, attempt: u32) {
        self.pending.message.attempt = attempt;
        self.span = self.message().span(&self.pending.group);
    }

    /// Changes the notes that the message's next write stores.
    pub(crate) fn edit_notes(&mut self, edit: impl FnOnce(&mut Notes)) {
        let mut notes = self.pending.read_notes();
        edit(&mut notes);
        if notes != Notes::default() || !self.pending.notes.is_empty() {
            self.pending.notes = notes.to_json();
        }
    }

    /// Sets the error and the notes that the message's next write stores.
    pub(crate) fn set_error(&mut self, error: &Error) {
        let mut notes = self.pending.read_notes();
        self.pending.error = notes.record_error(error);
        if error.downcast_ref::<LikelyDuplicate>().is_some() {
            notes.id = Some(IdNote::LikelyDuplicate);
        }
        self.pending.notes = notes.to_json();
    }

    /// Like [`set_error`](Self::set_error), but also adds the current attempt to the history.
    pub(crate) fn set_failure(&mut self, error: &Error) {
        self.set_error(error);
        let attempt = self.message().attempt;
        self.edit_notes(|notes| notes.add_failure(attempt, &error.details()));
    }

    pub(crate) fn key(&self) -> Option<&str> {
        self.pending.ordering_key.as_deref()
    }

    /// Returns the consumer's `default` retries with the route's overrides applied.
    ///
    /// Slow attempts take hours. A job gets none if it would spend them in memory or at the broker, or would hold a key
    /// that its dead letter releases.
    pub(crate) fn retry(&self, default: Retries) -> Retries {
        let retries = (self.policy.as_ref()).map_or(default, |policy| policy.overrides.retry(default));
        if self.origin == Origin::Store && !self.dead_letter_releases_key() {
            retries
        } else {
            retries.without_slow_attempts()
        }
    }

    /// Returns whether an earlier failure has ended the job's ordinary attempts.
    ///
    /// The number of the current attempt does not show that, because crashes use attempts too.
    pub(crate) fn is_in_slow_attempt(&self, retries: Retries) -> bool {
        // The history outlasts an operator's retry, which starts the attempts again.
        let last_failure = self.pending.failures().pop().map(|failure| failure.attempt);
        last_failure.is_some_and(|failed| retries.is_slow_after(failed) && failed < self.message().attempt)
    }

    pub(crate) const fn dead_letter_releases_key(&self) -> bool {
        self.pending.ordering_key.is_some() && !self.pending.blocks_key
    }

    /// Returns the route's handler timeout, or the consumer's `default` if the route sets none.
    pub(crate) fn timeout(&self, default: Duration) -> Duration {
        let route_timeout = self.policy.as_ref().and_then(|policy| policy.overrides.handler_timeout);
        route_timeout.unwrap_or(default)
    }

    pub(crate) const fn has_step_result(&self) -> bool {
        matches!(self.prepared, Some(Stepped(Some(_))))
    }

    /// Returns whether the job's step has yet to run, and must first be shown to be neither a duplicate nor behind an
    /// earlier message with its ordering key. For a message from the store, the dequeue has already shown that.
    pub(crate) const fn needs_preview(&self) -> bool {
        matches!(self.delivery_step, StepMode::Plain) && matches!(self.task, Task::Handle) && self.prepared.is_none()
    }

    /// Returns whether the job can run in another transaction.
    ///
    /// The handler needs the result of the route's step, a hook that runs before the transaction. A rerun is impossible
    /// if the step produced no result and must never run twice.
    pub(crate) const fn can_rerun(&self) -> bool {
        self.prepared.is_some() || self.may_start_step
    }

    /// Returns whether the job keeps failing on conflicts or lack of space. After such a job fails, the scheduler
    /// delays all such jobs for as long as the failed run took, so that they cannot monopolize the workers.
    pub(crate) fn should_yield(&self) -> bool {
        self.conflicts.is_backing_off() || self.waiting_for == Some(WaitingFor::Space)
    }

    /// Moves the identifying fields out of the job. This runs for every delivery, so it avoids cloning strings.
    pub(crate) fn into_log_context(self) -> log::LogContext {
        log::LogContext {
            span: self.span,
            group: self.pending.group,
            message_id: self.pending.message.original_id,
        }
    }

    /// Makes the job run with no other job in progress. Logs a warning, because all other messages have to wait.
    pub(crate) fn isolate(&mut self) {
        if self.batch_limit != BatchLimit::Alone {
            log::warn!(
                self,
                code = "message_isolated",
                help = "This is a retry, and a crash rolls back any uncommitted writes. If the process crashes again, \
                        keep restarting it, and send `message_id` and the crash output to the developers. See \
                        docs/src/runbooks/process-ends.md.",
                "a message may have crashed the process, so it runs alone; this consumer's other messages wait for it"
            );
        }
        self.batch_limit = BatchLimit::Alone;
    }

    /// Returns the concurrency limit that applies to the job, as an index into `Policies::concurrency_limits`. A job
    /// that will not run its handler is not limited.
    pub(crate) fn concurrency_limit(&self) -> Option<usize> {
        self.policy
            .as_ref()?
            .concurrency_limit
            .filter(|_| matches!(self.task, Task::Handle))
    }

    pub(crate) fn set_policy(&mut self, policy: Option<Arc<Policy>>) {
        self.class.route = policy.as_ref().and_then(|policy| policy.limited_route);
        self.policy = policy;
    }

    pub(crate) fn delivery(&self, comparison: &Comparison) -> Delivery {
        let message = self.message();
        match self.origin {
            Origin::Broker(_) => comparison.delivery(message.id, message),
            Origin::Store => Delivery::new(message.id).with_lease(message.token),
        }
    }

    /// Returns whether the message can be nacked for later redelivery. A message with an ordering key cannot, because
    /// later messages would overtake it.
    pub(crate) fn can_nack(&self) -> bool {
        self.origin != Origin::Store && self.key().is_none()
    }
}

/// Derives a new id for a message that reuses another message's id. The message is dead-lettered under the new id.
/// `fingerprint` is its [difference](Delivery::difference_from) from the other message.
pub(crate) fn collision_id(id: MessageId, fingerprint: Fingerprint) -> Result<MessageId, Error> {
    MessageId::from_parts([id.to_string(), fingerprint.to_string()])
}
