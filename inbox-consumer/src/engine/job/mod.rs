//! [`Job`]: a message that the consumer works on.

pub(crate) mod conflicts;
pub(crate) mod decision;
pub(crate) mod late_id;
pub(crate) mod log;

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::HandlerProgress;
use inbox_core::{Delivery, Error, Fingerprint, Message, MessageId, PendingMessage, Processed, RetryPolicy};
use tokio::time::Instant;
use tracing::Span;

use crate::broker::aliases::Aliases;
use crate::engine::job::conflicts::Conflicts;
use crate::engine::job::late_id::LateId;
use crate::engine::options::Comparison;
use crate::engine::options::policy::Policy;
use crate::engine::outage::Outage;
use crate::stored_texts::{StoredError, WAITS_FOR_RESERVED_RUN};

/// A message that the consumer works on.
///
/// It is boxed, because it moves through several queues.
pub(crate) type Job = Box<JobState>;

pub(crate) struct JobState {
    /// The message, as the store keeps it or would keep it.
    pub(crate) pending: PendingMessage,
    /// The [size](Message::size) of the message.
    pub(crate) bytes: usize,
    pub(crate) origin: Origin,
    pub(crate) aliases: Aliases,
    pub(crate) late_id: Option<Box<LateId>>,
    /// The position of the message's inbox among those of the consumer.
    pub(crate) shard: usize,
    /// The position in the order of arrival. The scheduler sets it.
    pub(crate) arrival: u64,
    pub(crate) task: Task,
    pub(crate) batch_limit: BatchLimit,
    /// The job, and later ones with its ordering key, wait until this time.
    pub(crate) not_before: Option<Instant>,
    /// What it waits for until then, if other messages should pass it.
    pub(crate) waiting_for: Option<WaitingFor>,
    /// Whether it counts as prefetched while it waits for space.
    pub(crate) prefetch: Prefetch,
    /// Where it waits for a cap or a limit before its step has run.
    pub(crate) wait_location: WaitLocation,
    /// Whether it was delayed because its route is at its cap. If the route is still full afterwards, it goes to the backlog.
    pub(crate) waits_for_permit: bool,
    /// `None` if its route is like the consumer.
    pub(crate) policy: Option<Arc<Policy>>,
    /// Kept if the transaction has to run again, because the step can be slow or have effects.
    pub(crate) prepared: Option<Stepped>,
    /// Cleared when a step begins that must not begin twice.
    pub(crate) may_start_step: bool,
    pub(crate) progress: Progress,
    /// Its time limit, if its handler has blocked the thread beyond that in the current transaction.
    pub(crate) exceeded_timeout: Option<Duration>,
    /// Whether a worker has had the job. A shutdown finishes such jobs, and returns the others.
    pub(crate) has_started: bool,
    pub(crate) conflicts: Conflicts,
    /// How often its transaction has run again because the connection was stale.
    pub(crate) stale_reruns: usize,
    /// How long it has waited at least, because another transaction had claimed it.
    pub(crate) in_flight_for: Duration,
    /// How often the store failed in this attempt while it worked on the message.
    pub(crate) interruptions: u32,
    /// Lasts from a transaction that the store has failed to the next that it has not.
    pub(crate) outage: Option<Outage>,
    /// The span for all log events about the message.
    pub(crate) span: Span,
}

/// The result of a message's step, if it has one.
#[derive(Debug, Default)]
pub struct Stepped(pub(crate) Option<Box<dyn Any + Send + Sync>>);

/// What a delayed job waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitingFor {
    /// Its turn under the rate limit of its route.
    RateLimit,
    /// Free space in the store.
    Space,
}

/// Whether a job that waits for space keeps another message from beginning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Prefetch {
    Counted,
    Exempt,
}

/// Where a message waits for a cap or a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitLocation {
    /// In the process for a short time, and otherwise in the store.
    Any,
    /// The store would forget the result of its step, or that it was interrupted.
    Process,
    /// It has its last attempt under a lease, which a crash would use up.
    Store,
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
pub(crate) struct DeliveryNumber {
    /// Never repeats, so a late reply cannot reach the next delivery in the same slot.
    pub(super) serial: u64,
    pub(super) slot: usize,
}

/// What a worker has to do with a message.
#[derive(Debug)]
pub(crate) enum Task {
    /// Run the handler, unless the message has to wait in the store for an earlier one.
    Handle,
    /// Fail the attempt without running the handler.
    Fail(Error),
    /// Postpone the message without running the handler, so that another consumer takes it.
    HandOff(Error),
    /// Let the message wait in the store for this reason, because its route is full.
    JoinBacklog(String),
    /// Let the store take the message over from the broker.
    Park(ParkReason),
}

/// Why the store takes a message over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParkReason {
    /// It failed, and is due again after this time.
    Retry(Duration),
    /// Its handler wants it after this time, and the attempt does not count.
    Postponed(Duration),
    Dead,
    /// It may crash its process, so the store has to count its attempts.
    Suspect,
    /// It runs from the store, because it needs a lease or has to wait for an earlier message.
    Unattempted,
}

/// Which other messages may be processed together with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BatchLimit {
    /// Nothing else runs in this consumer, because the message may crash its process or the store.
    Alone,
    /// Its batch has at most this many messages.
    AtMost(usize),
}

/// How far a message has come in its current transaction.
#[derive(Debug, Clone)]
pub(crate) enum Progress {
    Untouched,
    /// The claim found a record, which may be one of this transaction.
    Duplicate(PayloadMatch),
    /// Another consumer is processing the message, perhaps for this long.
    InFlight(Option<Duration>),
    Claimed,
    /// The store was asked to take the message over.
    Parked(ParkReason),
    /// A handler for whole batches has started, and has not succeeded.
    Started,
    Handled,
    Failed(Error),
    LeaseLost,
    /// The lease has ended because the message is processed, for example by a commit whose answer was lost.
    AlreadySettled,
    /// A transaction has ended early, so that a redelivery would lose the message or repeat its effects.
    Stranded(Error),
    /// The id belongs to a message with another payload, or the [`LateId`] to a likely copy.
    Mismatch(Error),
    /// The broker has taken the delivery back.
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

/// What the fingerprints of a duplicate and its record show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PayloadMatch {
    Same,
    Different,
    /// One has no fingerprint, or the record is that of an enqueued message.
    NotCompared,
}

impl PayloadMatch {
    pub(crate) fn of(duplicate: Delivery, record: Processed) -> Self {
        match duplicate.fingerprint().zip(record.fingerprint) {
            Some((delivered, stored)) if delivered == stored => Self::Same,
            Some((delivered, stored)) if delivered.contradicts(stored) => Self::Different,
            _ => Self::NotCompared,
        }
    }
}

impl JobState {
    pub(crate) fn new(pending: PendingMessage, origin: Origin, batch: usize) -> Job {
        Box::new(Self {
            span: pending.message.span(&pending.group),
            bytes: pending.message.size(),
            pending,
            origin,
            aliases: Aliases::NONE,
            late_id: None,
            shard: 0,
            arrival: 0,
            task: Task::Handle,
            batch_limit: BatchLimit::AtMost(batch),
            not_before: None,
            waiting_for: None,
            prefetch: Prefetch::Counted,
            wait_location: WaitLocation::Any,
            waits_for_permit: false,
            policy: None,
            prepared: None,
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

    pub(crate) fn stored_error(&self) -> StoredError<'_> {
        StoredError::new(&self.pending.error)
    }

    pub(crate) fn key(&self) -> Option<&str> {
        self.pending.ordering_key.as_deref()
    }

    /// Returns the retry policy of its route, given the consumer's.
    pub(crate) fn retry(&self, default: RetryPolicy) -> RetryPolicy {
        self.policy
            .as_ref()
            .map_or(default, |policy| policy.overrides.retry(default))
    }

    /// Returns the time limit of its route, given the consumer's.
    pub(crate) fn timeout(&self, default: Duration) -> Duration {
        let route_timeout = self.policy.as_ref().and_then(|policy| policy.overrides.handler_timeout);
        route_timeout.unwrap_or(default)
    }

    pub(crate) const fn has_step_result(&self) -> bool {
        matches!(self.prepared, Some(Stepped(Some(_))))
    }

    /// Returns whether another transaction would have or get a result of its step.
    pub(crate) const fn can_rerun(&self) -> bool {
        self.prepared.is_some() || self.may_start_step
    }

    pub(crate) const fn effective_wait_location(&self) -> WaitLocation {
        if self.prepared.is_some() {
            WaitLocation::Process
        } else {
            self.wait_location
        }
    }

    /// Returns whether a rate limit has let it wait for a run that it had planned for it.
    pub(crate) fn has_reserved_run(&self) -> bool {
        self.waiting_for == Some(WaitingFor::RateLimit) || self.stored_error().waits_for(WAITS_FOR_RESERVED_RUN)
    }

    /// Returns whether it keeps trying in vain, and so has to leave half of the time to the others.
    pub(crate) fn should_yield(&self) -> bool {
        self.conflicts.is_backing_off() || self.waiting_for == Some(WaitingFor::Space)
    }

    /// Copies no text, because every delivery ends here.
    pub(crate) fn into_log_context(self) -> log::LogContext {
        log::LogContext {
            span: self.span,
            group: self.pending.group,
            message_id: self.pending.message.original_id,
        }
    }

    /// Lets nothing else run beside it, and says so, because all other messages wait.
    pub(crate) fn isolate(&mut self) {
        if self.batch_limit != BatchLimit::Alone {
            log::warn!(
                self,
                "the message runs alone, because it may cause crashes; all others wait for it"
            );
        }
        self.batch_limit = BatchLimit::Alone;
    }

    /// Returns the cap whose permit it needs for its task.
    pub(crate) fn concurrency_limit(&self) -> Option<usize> {
        self.policy
            .as_ref()?
            .concurrency_limit
            .filter(|_| matches!(self.task, Task::Handle))
    }

    pub(crate) fn delivery(&self, comparison: Comparison) -> Delivery {
        let message = self.message();
        match self.origin {
            Origin::Broker(_) => comparison.delivery(message.id, &message.payload),
            Origin::Store => Delivery::new(message.id).with_lease(message.token),
        }
    }

    /// Returns whether the broker may redeliver the message later. With an ordering key, others would overtake it.
    pub(crate) fn can_nack(&self) -> bool {
        self.origin != Origin::Store && self.key().is_none()
    }
}

/// Returns the id under which a message becomes a dead letter if its own has a record with another payload.
pub(crate) fn collision_id(id: MessageId, fingerprint: Fingerprint) -> Result<MessageId, Error> {
    MessageId::from_parts([id.to_string(), fingerprint.to_string()])
}
