//! [`decide`]: what happens to a message after a transaction. A pure function.

use std::time::Duration;

use inbox_core::{Delay, Error, ErrorKind, RetryPolicy};
use tokio::time::Instant;

use crate::engine::job::{Job, Parking, Progress, Task, conflicts};
use crate::engine::options::Patience;

/// How often the store may fail while it works on a message. After that, the message is taken for the cause.
const MAX_INTERRUPTIONS: u32 = 5;

/// How long a message waits if another consumer is processing it.
const IN_FLIGHT_DELAY: Duration = Duration::from_secs(1);

/// How long a message waits if the store refuses its transaction.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// How long a message waits for free space. It may fill the disk by itself, so that is also many times as long as it has run.
const SPACE_DELAY: Duration = Duration::from_secs(5);
const SPACE_DELAY_PER_RUN: u32 = 10;
const LONGEST_SPACE_DELAY: Duration = Duration::from_secs(60);

/// How the transaction of a batch ended.
#[derive(Debug)]
pub(crate) enum Ending {
    /// Its claims are stored, or there was nothing to store.
    Committed,
    /// It was rolled back because of certain messages. Their [`Progress`] says why.
    Stopped,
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
    Refused(Error),
    /// The store has no space for what the transaction writes.
    Full(Error),
}

/// What a decision depends on, besides the job.
pub(crate) struct Context {
    pub(crate) ending: Ending,
    /// The number of messages in the batch.
    pub(crate) size: usize,
    /// The number of messages up to the last one whose handler succeeded.
    pub(crate) handled: usize,
    /// The strongest suspicion against any message of the batch.
    pub(crate) suspicion: Option<Suspicion>,
    /// The time that the worker has spent on the batch.
    pub(crate) took: Duration,
    /// The part of that since its transaction began.
    pub(crate) transaction_took: Duration,
    /// Whether other effects have committed shortly before that.
    pub(crate) others_commit: bool,
    pub(crate) retry: RetryPolicy,
    pub(crate) patience: Patience,
}

/// How likely it is that a conflict is about a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suspicion {
    WasInTheBatch,
    HasRun,
    HasFailed,
}

impl Suspicion {
    pub(crate) const fn of(progress: &Progress) -> Self {
        match progress {
            Progress::Failed(_) => Self::HasFailed,
            _ if progress.has_run() => Self::HasRun,
            _ => Self::WasInTheBatch,
        }
    }
}

/// What happens to a message.
#[derive(Debug)]
pub(crate) enum Decision {
    /// It has a committed record, so the broker may forget it.
    Done(Done),
    /// It needs another transaction, which is part of the same attempt.
    Again(Again),
    /// The attempt failed. The next one is due after this time.
    Retry(Error, Duration),
    /// The handler wants the message after this time, and this was no attempt.
    Postpone(Error, Duration),
    /// It waits in the store for this reason, until there is room, or else for this fallback delay. That is no attempt.
    Defer(String, Duration),
    /// It waits in the store for this reason, and for just this time. That is no attempt.
    Later(String, Duration),
    /// It waits for free space in the store, after a transaction that `took` this long. That is no attempt.
    AwaitSpace {
        error: Error,
        delay: Duration,
        took: Duration,
    },
    /// It waits in the store for an earlier message with its ordering key.
    Queue,
    /// The attempt failed, and the message becomes a dead letter.
    Dead(Error),
    /// Another consumer is processing it. The broker redelivers it after this time.
    Return(Duration),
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
    Parked(Parking),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Again {
    Unchanged,
    /// In a batch of at most this many messages.
    AtMost(usize),
    /// In a batch of at most this many messages.
    AfterConflict(usize),
    /// After other messages have had their turn. The transaction that has conflicted took this long.
    Aside(Duration),
    AfterInterruption,
    After(Duration),
    /// At this time, when the rate limit of its route may allow it. Other messages pass it meanwhile.
    RateLimited(Instant),
    /// After this time, when the store may have free space. Other messages pass it meanwhile.
    OutOfSpace(Duration),
    /// After a pause, and in a batch of at most this many messages, in case only one of them is refused.
    AfterRefusal(Duration, usize),
}

pub(crate) fn decide(job: &Job, context: &Context) -> Decision {
    use Ending::{Busy, Committed, Conflict, Failed, Full, Locked, Outage, Refused, Stopped};

    match (&job.progress, &context.ending) {
        (Progress::Handled, Committed) => Decision::Done(Done::Processed),
        (Progress::Duplicate(_), Committed) | (Progress::AlreadySettled, _) => Decision::Done(Done::Duplicate),
        (Progress::Parked(why), Committed) => Decision::Done(Done::Parked(*why)),
        (Progress::InFlight(delay), _) => wait(job, delay.unwrap_or(IN_FLIGHT_DELAY)),
        (Progress::LeaseLost | Progress::Revoked, _) => Decision::Abandon,
        (Progress::Stranded(error), _) => Decision::Rescue(error.clone()),
        (Progress::Mismatch(error), _) => Decision::Dead(error.clone()),
        (Progress::Failed(error), _) if !job.can_run_again() => fail(job, error, context.retry),

        (Progress::Failed(error), Full(_)) if error.may_have_effects() => Decision::Dead(error.clone()),
        (_, Full(_) | Busy(_)) if context.size > 1 => split(context),
        (_, Full(error)) => {
            let took = context.transaction_took.min(LONGEST_SPACE_DELAY);
            Decision::AwaitSpace {
                error: error.clone(),
                delay: (took * SPACE_DELAY_PER_RUN).clamp(SPACE_DELAY, LONGEST_SPACE_DELAY),
                took,
            }
        }
        (_, Refused(_)) => Decision::Again(Again::AfterRefusal(REFUSAL_DELAY, context.size.div_ceil(2))),
        (progress, Busy(error)) if progress.has_run() && context.others_commit => conflict(job, error, context),
        // The message stays here, because a broker counts each return, and may give up on it.
        (_, Busy(_)) => Decision::Again(Again::Aside(context.took)),
        (progress, Conflict(error)) if Some(Suspicion::of(progress)) == context.suspicion => {
            conflict(job, error, context)
        }
        (_, Outage(_)) if !is_involved(job) => Decision::Again(Again::Unchanged),
        (_, Outage(_)) if job.interruptions + 1 < MAX_INTERRUPTIONS => Decision::Again(Again::AfterInterruption),

        (Progress::Failed(error), Committed | Stopped | Failed(_) | Conflict(_) | Outage(_)) => {
            fail(job, error, context.retry)
        }
        (_, Failed(_) | Outage(_)) if context.size > 1 => split(context),
        (_, Failed(error) | Outage(error)) => fail(job, error, context.retry),
        // These get a transaction of their own, so that the next failure does not undo their work again.
        (Progress::Handled, Stopped | Conflict(_)) => Decision::Again(Again::AtMost(context.handled)),
        (_, Stopped | Conflict(_) | Committed | Locked) => Decision::Again(Again::Unchanged),
    }
}

/// Returns whether the store has worked on the message itself, and not only on its id.
pub(crate) fn is_involved(job: &Job) -> bool {
    job.progress.has_run() || matches!(job.progress, Progress::Parked(_))
}

/// Decides for a message that a conflict may be about.
fn conflict(job: &Job, error: &Error, context: &Context) -> Decision {
    if job.conflicts.allow_rerun_after(error) {
        return Decision::Again(Again::AfterConflict(usize::MAX));
    }
    let error = match &job.progress {
        Progress::Failed(own) => own,
        _ if context.size > 1 => return Decision::Again(Again::AfterConflict(context.size.div_ceil(2))),
        _ => error,
    };
    if is_involved(job) && job.conflicts.lasted() >= context.patience.of(conflicts::PATIENCE) {
        return fail(job, error, context.retry);
    }
    Decision::Again(Again::Aside(context.took))
}

fn wait(job: &Job, delay: Duration) -> Decision {
    if job.can_return() {
        Decision::Return(delay)
    } else {
        Decision::Again(Again::After(delay))
    }
}

/// Halves a batch, until the message that is to blame is alone.
const fn split(context: &Context) -> Decision {
    Decision::Again(Again::AtMost(context.size.div_ceil(2)))
}

fn fail(job: &Job, error: &Error, usual: RetryPolicy) -> Decision {
    let (attempt, retry) = (job.message().attempt, job.retry(usual));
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
    use crate::engine::job::Payloads::Same;
    use crate::engine::job::{DeliveryNumber, JobState, Origin};

    /// Describes the decision for a new message from the broker, in a batch of `size`.
    fn decision(progress: &Progress, ending: Ending, size: usize, change: impl FnOnce(&mut Job)) -> String {
        let mut message = Message::new(MessageId::new("order-17").unwrap(), "");
        message.attempt = 1;
        let pending = PendingMessage::new(ConsumerGroup::new("billing").unwrap(), message, PendingState::Waiting);
        let mut job = JobState::new(pending, Origin::Broker(DeliveryNumber::default()), size);
        job.progress = progress.clone();
        change(&mut job);
        let context = Context {
            ending,
            size,
            handled: 1,
            suspicion: Some(Suspicion::of(progress)),
            took: Duration::ZERO,
            transaction_took: Duration::ZERO,
            others_commit: false,
            retry: RetryPolicy::default(),
            patience: Patience::Usual,
        };
        match decide(&job, &context) {
            Decision::Done(Done::Processed) => "processed".into(),
            Decision::Done(Done::Duplicate) => "duplicate".into(),
            Decision::Done(Done::Parked(_)) => "parked".into(),
            Decision::Again(Again::Unchanged) => "again".into(),
            Decision::Again(Again::AtMost(size)) => format!("of-{size}"),
            Decision::Again(Again::AfterConflict(usize::MAX)) => "conflict".into(),
            Decision::Again(Again::AfterConflict(size)) => format!("conflict-{size}"),
            Decision::Again(Again::Aside(_)) => "aside".into(),
            Decision::Again(Again::AfterInterruption) => "interrupted".into(),
            Decision::Again(Again::After(_) | Again::RateLimited(_) | Again::OutOfSpace(_)) => "later".into(),
            Decision::Again(Again::AfterRefusal(_, size)) => format!("later-{size}"),
            Decision::Retry(..) => "retry".into(),
            Decision::Postpone(..) | Decision::Defer(..) | Decision::Later(..) | Decision::Queue => "postpone".into(),
            Decision::AwaitSpace { .. } => "space".into(),
            Decision::Dead(_) => "dead".into(),
            Decision::Return(_) => "nack".into(),
            Decision::NotStored(_) => "not-stored".into(),
            Decision::Rescue(_) => "rescue".into(),
            Decision::Abandon => "abandon".into(),
        }
    }

    fn error() -> Error {
        Error::new(ErrorKind::Handler, "test")
    }

    fn conflicted() -> Ending {
        Ending::Conflict(Error::new(ErrorKind::Conflict, "test"))
    }

    #[test]
    fn each_progress_has_a_decision_for_each_ending() {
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
            (Parked(Parking::Dead),  "parked    again   of-4    conflict of-4    again   interrupted later-4"),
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
            let endings = [
                Ending::Committed,
                Ending::Stopped,
                Ending::Failed(error()),
                conflicted(),
                Ending::Busy(error()),
                Ending::Locked,
                Ending::Outage(error()),
                Ending::Refused(error()),
            ];
            let decisions = endings.map(|ending| decision(&progress, ending, 8, |_| {}));
            assert_eq!(
                decisions[..],
                expected.split_whitespace().collect::<Vec<_>>(),
                "{progress:?}"
            );
        }
    }

    #[test]
    fn lasting_conflicts_split_the_batch_and_set_the_message_aside_before_they_fail() {
        let third: fn(&mut Job) = |job| (0..2).for_each(|_| job.conflicts.count_one());
        let late: fn(&mut Job) = |job| {
            for _ in 0..2 {
                job.conflicts.set_aside(conflicts::PATIENCE);
            }
        };
        for (progress, size, change, expected) in [
            (Progress::Handled, 8, third, "conflict-4"),
            (Progress::Handled, 1, third, "aside"),
            (Progress::Failed(error()), 8, third, "aside"),
            (Progress::Handled, 1, late, "retry"),
            (Progress::Parked(Parking::Dead), 1, late, "not-stored"),
            // A message that has not run is never given up.
            (Progress::Untouched, 1, late, "aside"),
        ] {
            assert_eq!(
                decision(&progress, conflicted(), size, change),
                expected,
                "{progress:?}"
            );
        }
    }

    #[test]
    fn last_chances_end_the_attempt() {
        let alone = |progress, ending, change: fn(&mut Job)| decision(&progress, ending, 1, change);
        let failed = |error| Progress::Failed(error);
        assert_eq!(alone(Progress::Handled, Ending::Failed(error()), |_| {}), "retry");
        assert_eq!(
            alone(Progress::Handled, Ending::Outage(error()), |job| job.interruptions = 4),
            "retry"
        );
        assert_eq!(
            alone(Progress::Parked(Parking::Dead), Ending::Failed(error()), |_| {}),
            "not-stored"
        );
        assert_eq!(alone(Progress::Untouched, Ending::Busy(error()), |_| {}), "aside");
        assert_eq!(
            alone(failed(error()), Ending::Stopped, |job| job.pending.message.attempt = 10),
            "dead"
        );
        assert_eq!(
            alone(failed(error()), Ending::Full(error()), |job| job
                .pending
                .message
                .attempt = 10),
            "space"
        );
        assert_eq!(
            alone(failed(error().with_possible_effects()), Ending::Full(error()), |_| {}),
            "dead"
        );
        assert_eq!(alone(failed(Error::poison("test")), Ending::Stopped, |_| {}), "dead");
        assert_eq!(
            alone(failed(error().with_possible_effects()), Ending::Stopped, |_| {}),
            "dead"
        );
    }
}
