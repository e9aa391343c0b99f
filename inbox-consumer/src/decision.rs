//! [`decide`]: what happens to a message after a transaction. A pure function.

use std::time::Duration;

use inbox_core::{EarlyEnd, Error, ErrorKind, PendingMessage, RetryPolicy};

use crate::job::{Job, Parking, Progress, Task};

/// How many transactions of one attempt may conflict with others. After that, the attempt fails.
const MAX_CONFLICTS: u32 = 3;

/// How often the store may fail while it works on a message. After that, the message is taken for the cause.
const MAX_INTERRUPTIONS: u32 = 5;

/// How long a message waits if another consumer is processing it.
const IN_FLIGHT_DELAY: Duration = Duration::from_secs(1);

/// The advice in a dead letter whose handler ran in a transaction that ended early.
pub(crate) const CHECK_EFFECTS: &str = PendingMessage::CHECK_EFFECTS;

/// How the transaction of a batch ended.
#[derive(Debug)]
pub(crate) enum Ending {
    /// Everything is stored, or there was nothing to store.
    Committed,
    /// It was rolled back because of certain messages. Their [`Progress`] says why.
    Stopped,
    /// It was rolled back, and any of its messages may be the cause.
    Failed(Error),
    /// It conflicted with another transaction.
    Conflict(Error),
    /// A lock or a connection was not available in time.
    Busy,
    /// The store was unavailable. If that happened during the commit, the next claim shows its outcome.
    Outage(Error),
    /// A handler committed it, and with it the records of all its messages.
    CommittedEarly(Error),
    /// A handler rolled it back, and later statements were committed by themselves, without a record.
    RolledBackEarly(Error),
}

/// What a decision depends on, besides the job.
pub(crate) struct Context {
    pub(crate) ending: Ending,
    /// The number of messages in the batch.
    pub(crate) size: usize,
    /// The number of messages up to the last one whose handler succeeded.
    pub(crate) handled: usize,
    pub(crate) retry: RetryPolicy,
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
    /// The attempt failed, and the message becomes a dead letter.
    Dead(Error),
    /// Another consumer is processing it. The broker redelivers it after this time.
    Return(Duration),
    /// The store refuses to take it over, so it stays with the broker.
    NotStored(Error),
    /// It has a record but is not processed, so it must become a pending message.
    Rescue(Error, Rescue),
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
    AfterConflict,
    AfterInterruption,
    After(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rescue {
    /// Its handler never ran, so it can run now.
    Run,
    /// Some of its effects may be stored, so an operator has to decide.
    Dead,
}

pub(crate) fn decide<T>(job: &Job<T>, context: &Context) -> Decision {
    use Ending::{Busy, Committed, CommittedEarly, Conflict, Failed, Outage, RolledBackEarly, Stopped};

    let is_involved = job.progress.has_run() || matches!(job.progress, Progress::Parked(_));
    match (&job.progress, &context.ending) {
        (Progress::Handled, Committed) => Decision::Done(Done::Processed),
        (Progress::Duplicate, Committed | CommittedEarly(_)) | (Progress::AlreadySettled, _) => {
            Decision::Done(Done::Duplicate)
        }
        (Progress::Parked(why), Committed | CommittedEarly(_)) => Decision::Done(Done::Parked(*why)),
        (Progress::InFlight(delay), _) => wait(job, delay.unwrap_or(IN_FLIGHT_DELAY)),
        (Progress::LeaseLost | Progress::Revoked, _) => Decision::Abandon,

        (Progress::Handled, CommittedEarly(error)) if error.early_end() == Some(EarlyEnd::Committed) => {
            Decision::Done(Done::Processed)
        }
        (Progress::Claimed, CommittedEarly(error)) => Decision::Rescue(error.clone(), Rescue::Run),
        (Progress::Recorded(error), _) | (_, CommittedEarly(error)) => Decision::Rescue(error.clone(), Rescue::Dead),
        (progress, RolledBackEarly(error)) if progress.has_run() => Decision::Dead(error.clone()),

        (_, Busy) if job.can_return() || context.size == 1 => wait(job, IN_FLIGHT_DELAY),
        (_, Busy) => split(context),
        (progress, Conflict(_)) if !progress.has_run() => Decision::Again(Again::Unchanged),
        (_, Conflict(_)) if job.conflicts + 1 < MAX_CONFLICTS => Decision::Again(Again::AfterConflict),
        (_, Outage(_)) if !is_involved => Decision::Again(Again::Unchanged),
        (_, Outage(_)) if job.interruptions + 1 < MAX_INTERRUPTIONS => Decision::Again(Again::AfterInterruption),

        (Progress::Failed(error), _) => fail(job, error, context.retry),
        (_, Failed(_) | Conflict(_) | Outage(_)) if context.size > 1 => split(context),
        (_, Failed(error) | Conflict(error) | Outage(error)) => fail(job, error, context.retry),
        // These get a transaction of their own, so that the next failure does not undo their work again.
        (Progress::Handled, Stopped) => Decision::Again(Again::AtMost(context.handled)),
        (_, Stopped | Committed | RolledBackEarly(_)) => Decision::Again(Again::Unchanged),
    }
}

fn wait<T>(job: &Job<T>, delay: Duration) -> Decision {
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

fn fail<T>(job: &Job<T>, error: &Error, retry: RetryPolicy) -> Decision {
    let attempt = job.message().attempt;
    if matches!(job.task, Task::Park(_)) || matches!(job.progress, Progress::Parked(_)) {
        Decision::NotStored(error.clone())
    } else if error.kind() == ErrorKind::Poison || attempt >= retry.attempts() {
        Decision::Dead(error.clone())
    } else {
        Decision::Retry(error.clone(), retry.pause_after(attempt))
    }
}
