//! [`decide`]: what happens to a message after a transaction. A pure function.

use std::time::Duration;

use inbox_core::{Delay, Error, ErrorKind, RetryPolicy};
use tokio::time::Instant;

use crate::engine::job::{Job, ParkReason, Progress, Task, conflicts};
use crate::engine::options::WaitMode;

/// How often the store may fail while it works on a message. After that, the message is taken for the cause.
const MAX_INTERRUPTIONS: u32 = 5;

/// How long a message waits if another consumer is processing it.
const IN_FLIGHT_DELAY: Duration = Duration::from_secs(1);

/// How long a message waits if the store refuses its transaction.
const REJECTION_DELAY: Duration = Duration::from_secs(1);

/// How long a message waits for free space. It may fill the disk by itself, so that is also many times as long as it has run.
const MIN_SPACE_DELAY: Duration = Duration::from_secs(5);
const SPACE_DELAY_FACTOR: u32 = 10;
const MAX_SPACE_DELAY: Duration = Duration::from_secs(60);

/// How the transaction of a batch ended.
#[derive(Debug)]
pub(crate) enum TxOutcome {
    /// Its claims are stored, or there was nothing to store.
    Committed,
    /// It was rolled back because of certain messages. Their [`Progress`] says why.
    AbortedByMessage,
    /// It was rolled back, and any of its messages may be the cause.
    Failed(Error),
    /// It conflicted with another transaction, or a handler has waited for one in vain.
    Conflict(Error),
    /// The inbox did not get a lock or a connection in time, although the store can claim other messages.
    Busy(Error),
    /// The store had no lock or connection for any message, and the worker has waited until that ended.
    Locked,
    /// The store was unavailable. If that happened during the commit, the next claim shows its outcome.
    Outage(Error),
    /// The store refused one of the inbox's own requests, for example for lack of a privilege.
    Rejected(Error),
    /// The store has no space for what the transaction writes.
    OutOfSpace(Error),
}

/// What a decision depends on, besides the job.
pub(crate) struct Context {
    pub(crate) outcome: TxOutcome,
    /// The number of messages in the batch.
    pub(crate) batch_size: usize,
    /// The number of messages up to the last one whose handler succeeded.
    pub(crate) handled: usize,
    /// The strongest suspicion against any message of the batch.
    pub(crate) suspicion: Option<Suspicion>,
    /// The time that the worker has spent on the batch.
    pub(crate) elapsed: Duration,
    /// The part of that since its transaction began.
    pub(crate) tx_elapsed: Duration,
    /// Whether other effects have committed shortly before that.
    pub(crate) has_recent_commits: bool,
    pub(crate) retry: RetryPolicy,
    pub(crate) wait_mode: WaitMode,
}

/// How likely it is that a conflict is about a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suspicion {
    InBatch,
    HasRun,
    HasFailed,
}

impl Suspicion {
    pub(crate) const fn of(progress: &Progress) -> Self {
        match progress {
            Progress::Failed(_) => Self::HasFailed,
            _ if progress.has_run() => Self::HasRun,
            _ => Self::InBatch,
        }
    }
}

/// What happens to a message.
#[derive(Debug)]
pub(crate) enum Decision {
    /// It has a committed record, so the broker may forget it.
    Done(Done),
    /// It needs another transaction, which is part of the same attempt.
    Requeue(Requeue),
    /// The attempt failed. The next one is due after this time.
    Retry(Error, Duration),
    /// The handler wants the message after this time, and this was no attempt.
    Postpone(Error, Duration),
    /// It waits in the store for this reason, until there is room, or else for this fallback delay. That is no attempt.
    Backlog(String, Duration),
    /// It waits in the store for this reason, and for just this time. That is no attempt.
    DelayInStore(String, Duration),
    /// It waits for free space in the store, after a transaction that `elapsed` this long. That is no attempt.
    AwaitSpace {
        error: Error,
        delay: Duration,
        elapsed: Duration,
    },
    /// It waits in the store for an earlier message with its ordering key.
    QueueBehindKey,
    /// The attempt failed, and the message becomes a dead letter.
    Dead(Error),
    /// Another consumer is processing it. The broker redelivers it after this time.
    Nack(Duration),
    /// The store refuses to take it over, so it stays with the broker.
    NotStored(Error),
    /// A redelivery cannot help it, so it must become a pending message.
    Rescue(Error),
    /// It belongs to another consumer now.
    Abandon,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Done {
    Processed,
    Duplicate,
    Parked(ParkReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requeue {
    Unchanged,
    /// In a batch of at most this many messages.
    WithBatchLimit(usize),
    /// In a batch of at most this many messages.
    AfterConflict(usize),
    /// After other messages have had their turn. The transaction that has conflicted took this long.
    ConflictBackoff(Duration),
    AfterInterruption,
    After(Duration),
    /// At this time, when the rate limit of its route may allow it. Other messages pass it meanwhile.
    RateLimited(Instant),
    /// After this time, when the store may have free space. Other messages pass it meanwhile.
    OutOfSpace(Duration),
    /// After a pause, and in a batch of at most this many messages, in case only one of them is refused.
    AfterRejection(Duration, usize),
}

pub(crate) fn decide(job: &Job, context: &Context) -> Decision {
    use TxOutcome::{AbortedByMessage, Busy, Committed, Conflict, Failed, Locked, OutOfSpace, Outage, Rejected};

    match (&job.progress, &context.outcome) {
        (Progress::Handled, Committed) => Decision::Done(Done::Processed),
        (Progress::Duplicate(_), Committed) | (Progress::AlreadySettled, _) => Decision::Done(Done::Duplicate),
        (Progress::Parked(reason), Committed) => Decision::Done(Done::Parked(*reason)),
        (Progress::InFlight(delay), _) => nack_or_requeue(job, delay.unwrap_or(IN_FLIGHT_DELAY)),
        (Progress::LeaseLost | Progress::Revoked, _) => Decision::Abandon,
        (Progress::Stranded(error), _) => Decision::Rescue(error.clone()),
        (Progress::Mismatch(error), _) => Decision::Dead(error.clone()),
        (Progress::Failed(error), _) if !job.can_rerun() => fail(job, error, context.retry),

        (Progress::Failed(error), OutOfSpace(_)) if error.may_have_effects() => Decision::Dead(error.clone()),
        (_, OutOfSpace(_) | Busy(_)) if context.batch_size > 1 => split(context),
        (_, OutOfSpace(error)) => {
            let elapsed = context.tx_elapsed.min(MAX_SPACE_DELAY);
            Decision::AwaitSpace {
                error: error.clone(),
                delay: (elapsed * SPACE_DELAY_FACTOR).clamp(MIN_SPACE_DELAY, MAX_SPACE_DELAY),
                elapsed,
            }
        }
        (_, Rejected(_)) => Decision::Requeue(Requeue::AfterRejection(REJECTION_DELAY, context.batch_size.div_ceil(2))),
        (progress, Busy(error)) if progress.has_run() && context.has_recent_commits => conflict(job, error, context),
        // The message stays here, because a broker counts each return, and may give up on it.
        (_, Busy(_)) => Decision::Requeue(Requeue::ConflictBackoff(context.elapsed)),
        (progress, Conflict(error)) if Some(Suspicion::of(progress)) == context.suspicion => {
            conflict(job, error, context)
        }
        (_, Outage(_)) if !was_run_or_parked(job) => Decision::Requeue(Requeue::Unchanged),
        (_, Outage(_)) if job.interruptions + 1 < MAX_INTERRUPTIONS => Decision::Requeue(Requeue::AfterInterruption),

        (Progress::Failed(error), Committed | AbortedByMessage | Failed(_) | Conflict(_) | Outage(_)) => {
            fail(job, error, context.retry)
        }
        (_, Failed(_) | Outage(_)) if context.batch_size > 1 => split(context),
        (_, Failed(error) | Outage(error)) => fail(job, error, context.retry),
        // These get a transaction of their own, so that the next failure does not undo their work again.
        (Progress::Handled, AbortedByMessage | Conflict(_)) => {
            Decision::Requeue(Requeue::WithBatchLimit(context.handled))
        }
        (_, AbortedByMessage | Conflict(_) | Committed | Locked) => Decision::Requeue(Requeue::Unchanged),
    }
}

/// Returns whether the store has worked on the message itself, and not only on its id.
pub(crate) fn was_run_or_parked(job: &Job) -> bool {
    job.progress.has_run() || matches!(job.progress, Progress::Parked(_))
}

/// Decides for a message that a conflict may be about.
fn conflict(job: &Job, error: &Error, context: &Context) -> Decision {
    if job.conflicts.allows_immediate_rerun(error) {
        return Decision::Requeue(Requeue::AfterConflict(usize::MAX));
    }
    let error = match &job.progress {
        Progress::Failed(job_error) => job_error,
        _ if context.batch_size > 1 => {
            return Decision::Requeue(Requeue::AfterConflict(context.batch_size.div_ceil(2)));
        }
        _ => error,
    };
    if was_run_or_parked(job)
        && job.conflicts.backoff_duration() >= context.wait_mode.apply(conflicts::CONFLICT_TIMEOUT)
    {
        return fail(job, error, context.retry);
    }
    Decision::Requeue(Requeue::ConflictBackoff(context.elapsed))
}

fn nack_or_requeue(job: &Job, delay: Duration) -> Decision {
    if job.can_nack() {
        Decision::Nack(delay)
    } else {
        Decision::Requeue(Requeue::After(delay))
    }
}

/// Halves a batch, until the message that is to blame is alone.
const fn split(context: &Context) -> Decision {
    Decision::Requeue(Requeue::WithBatchLimit(context.batch_size.div_ceil(2)))
}

fn fail(job: &Job, error: &Error, default_retry: RetryPolicy) -> Decision {
    let (attempt, retry) = (job.message().attempt, job.retry(default_retry));
    let error = error.clone();
    match error.delay() {
        _ if matches!(job.task, Task::Park(_)) || matches!(job.progress, Progress::Parked(_)) => {
            Decision::NotStored(error)
        }
        _ if error.kind() == ErrorKind::Poison || error.may_have_effects() => Decision::Dead(error),
        Some(Delay::Postpone(delay) | Delay::HoldBack(delay)) => Decision::Postpone(error, delay),
        _ if attempt >= retry.attempts() => Decision::Dead(error),
        Some(Delay::Retry(delay)) => Decision::Retry(error, delay),
        _ => Decision::Retry(error, retry.pause_after(attempt)),
    }
}

#[cfg(test)]
mod tests {
    use inbox_core::{ConsumerGroup, Message, MessageId, PendingMessage, PendingState};

    use super::*;
    use crate::engine::job::PayloadMatch::Same;
    use crate::engine::job::{DeliveryNumber, JobState, Origin};

    /// Describes the decision for a new message from the broker, in a batch of `batch_size`.
    fn decision(progress: &Progress, outcome: TxOutcome, batch_size: usize, change: impl FnOnce(&mut Job)) -> String {
        let mut message = Message::new(MessageId::new("order-17").unwrap(), "");
        message.attempt = 1;
        let pending = PendingMessage::new(ConsumerGroup::new("billing").unwrap(), message, PendingState::Waiting);
        let mut job = JobState::new(pending, Origin::Broker(DeliveryNumber::default()), batch_size);
        job.progress = progress.clone();
        change(&mut job);
        let context = Context {
            outcome,
            batch_size,
            handled: 1,
            suspicion: Some(Suspicion::of(progress)),
            elapsed: Duration::ZERO,
            tx_elapsed: Duration::ZERO,
            has_recent_commits: false,
            retry: RetryPolicy::default(),
            wait_mode: WaitMode::Normal,
        };
        match decide(&job, &context) {
            Decision::Done(Done::Processed) => "processed".into(),
            Decision::Done(Done::Duplicate) => "duplicate".into(),
            Decision::Done(Done::Parked(_)) => "parked".into(),
            Decision::Requeue(Requeue::Unchanged) => "again".into(),
            Decision::Requeue(Requeue::WithBatchLimit(batch_size)) => format!("of-{batch_size}"),
            Decision::Requeue(Requeue::AfterConflict(usize::MAX)) => "conflict".into(),
            Decision::Requeue(Requeue::AfterConflict(batch_size)) => format!("conflict-{batch_size}"),
            Decision::Requeue(Requeue::ConflictBackoff(_)) => "aside".into(),
            Decision::Requeue(Requeue::AfterInterruption) => "interrupted".into(),
            Decision::Requeue(Requeue::After(_) | Requeue::RateLimited(_) | Requeue::OutOfSpace(_)) => "later".into(),
            Decision::Requeue(Requeue::AfterRejection(_, batch_size)) => format!("later-{batch_size}"),
            Decision::Retry(..) => "retry".into(),
            Decision::Postpone(..) | Decision::Backlog(..) | Decision::DelayInStore(..) | Decision::QueueBehindKey => {
                "postpone".into()
            }
            Decision::AwaitSpace { .. } => "space".into(),
            Decision::Dead(_) => "dead".into(),
            Decision::Nack(_) => "nack".into(),
            Decision::NotStored(_) => "not-stored".into(),
            Decision::Rescue(_) => "rescue".into(),
            Decision::Abandon => "abandon".into(),
        }
    }

    fn error() -> Error {
        Error::new(ErrorKind::Handler, "test")
    }

    fn conflicted() -> TxOutcome {
        TxOutcome::Conflict(Error::new(ErrorKind::Conflict, "test"))
    }

    #[test]
    fn each_progress_has_a_decision_for_each_outcome() {
        use Progress::{
            AlreadySettled, Claimed, Duplicate, Failed, Handled, InFlight, LeaseLost, Mismatch, Parked, Revoked,
            Started, Stranded, Untouched,
        };
        #[rustfmt::skip]
        let table = [
            //                        committed stopped failed  conflict busy    locked  outage      refused
            (Untouched,              "again     again   of-4    conflict of-4    again   again       later-4"),
            (Duplicate(Same),        "duplicate again   of-4    conflict of-4    again   again       later-4"),
            (Claimed,                "again     again   of-4    conflict of-4    again   again       later-4"),
            (Parked(ParkReason::Dead),  "parked    again   of-4    conflict of-4    again   interrupted later-4"),
            (Started,                "again     again   of-4    conflict of-4    again   interrupted later-4"),
            (Handled,                "processed of-1    of-4    conflict of-4    again   interrupted later-4"),
            (Failed(error()),        "retry     retry   retry   conflict of-4    again   interrupted later-4"),
            (InFlight(None),         "nack      nack    nack    nack     nack    nack    nack        nack"),
            (LeaseLost,              "abandon   abandon abandon abandon  abandon abandon abandon     abandon"),
            (Revoked,                "abandon   abandon abandon abandon  abandon abandon abandon     abandon"),
            (Stranded(error()),      "rescue    rescue  rescue  rescue   rescue  rescue  rescue      rescue"),
            (Mismatch(error()),      "dead      dead    dead    dead     dead    dead    dead        dead"),
            (AlreadySettled,         "duplicate duplicate duplicate duplicate duplicate duplicate duplicate duplicate"),
        ];
        for (progress, expected) in table {
            let outcomes = [
                TxOutcome::Committed,
                TxOutcome::AbortedByMessage,
                TxOutcome::Failed(error()),
                conflicted(),
                TxOutcome::Busy(error()),
                TxOutcome::Locked,
                TxOutcome::Outage(error()),
                TxOutcome::Rejected(error()),
            ];
            let decisions = outcomes.map(|outcome| decision(&progress, outcome, 8, |_| {}));
            assert_eq!(
                decisions[..],
                expected.split_whitespace().collect::<Vec<_>>(),
                "{progress:?}"
            );
        }
    }

    #[test]
    fn persistent_conflicts_split_the_batch_and_back_off_before_failing() {
        let third: fn(&mut Job) = |job| (0..2).for_each(|_| job.conflicts.increment());
        let late: fn(&mut Job) = |job| {
            for _ in 0..2 {
                job.conflicts.back_off(conflicts::CONFLICT_TIMEOUT);
            }
        };
        for (progress, batch_size, change, expected) in [
            (Progress::Handled, 8, third, "conflict-4"),
            (Progress::Handled, 1, third, "aside"),
            (Progress::Failed(error()), 8, third, "aside"),
            (Progress::Handled, 1, late, "retry"),
            (Progress::Parked(ParkReason::Dead), 1, late, "not-stored"),
            // A message that has not run is never given up.
            (Progress::Untouched, 1, late, "aside"),
        ] {
            assert_eq!(
                decision(&progress, conflicted(), batch_size, change),
                expected,
                "{progress:?}"
            );
        }
    }

    #[test]
    fn exhausted_reruns_end_the_attempt() {
        let alone = |progress, outcome, change: fn(&mut Job)| decision(&progress, outcome, 1, change);
        let failed = |error| Progress::Failed(error);
        assert_eq!(alone(Progress::Handled, TxOutcome::Failed(error()), |_| {}), "retry");
        assert_eq!(
            alone(Progress::Handled, TxOutcome::Outage(error()), |job| job.interruptions =
                4),
            "retry"
        );
        assert_eq!(
            alone(Progress::Parked(ParkReason::Dead), TxOutcome::Failed(error()), |_| {}),
            "not-stored"
        );
        assert_eq!(alone(Progress::Untouched, TxOutcome::Busy(error()), |_| {}), "aside");
        assert_eq!(
            alone(failed(error()), TxOutcome::AbortedByMessage, |job| job
                .pending
                .message
                .attempt = 10),
            "dead"
        );
        assert_eq!(
            alone(failed(error()), TxOutcome::OutOfSpace(error()), |job| job
                .pending
                .message
                .attempt = 10),
            "space"
        );
        assert_eq!(
            alone(
                failed(error().with_possible_effects()),
                TxOutcome::OutOfSpace(error()),
                |_| {}
            ),
            "dead"
        );
        assert_eq!(
            alone(failed(Error::poison("test")), TxOutcome::AbortedByMessage, |_| {}),
            "dead"
        );
        assert_eq!(
            alone(
                failed(error().with_possible_effects()),
                TxOutcome::AbortedByMessage,
                |_| {}
            ),
            "dead"
        );
    }
}
