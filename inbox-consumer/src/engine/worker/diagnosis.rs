//! Diagnoses why a transaction did not commit, and waits until a rerun can succeed.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::{is_early_end, meter};
use inbox_core::{Error, ErrorKind, Result, RetryPolicy};
use tokio::time::sleep;

use super::transaction::{Abort, failure_outcome, has_temporary_cause, is_processed};
use super::{blocking, early_end};
use crate::engine::job::decision::{TxOutcome, was_run_or_parked};
use crate::engine::job::{Job, Progress};
use crate::engine::outage::{EffectSnapshot, Outage};
use crate::engine::parts::Shard;
use crate::engine::store::{AnyInbox, is_out_of_space, with_store_timeout};

/// The delay after a conflict. Its jitter keeps the competing transactions from colliding again.
const CONFLICT_BACKOFF: RetryPolicy =
    RetryPolicy::never().with_pauses(Duration::from_millis(1), Duration::from_millis(1));

/// The delay after an outage. It prevents a busy loop if probes succeed while transactions keep failing.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Classifies a failed transaction, and waits out any store outage. Returns an error if the consumer must stop.
pub(super) async fn diagnose(
    shard: &Shard,
    jobs: &mut [Job],
    abort: Abort,
    snapshot: EffectSnapshot,
) -> Result<TxOutcome> {
    let Shard { inbox, health, .. } = shard;
    let is_conflict = abort.conflict().is_some();
    let out_of_space_error = out_of_space_error(inbox, &abort).cloned();
    let outcome = match abort {
        Abort::Messages => TxOutcome::AbortedByMessage,
        Abort::Store(error) if is_early_end(&error) => early_end::inspect(shard, jobs, error).await?,
        Abort::Application(error) | Abort::Store(error) if is_conflict => TxOutcome::Conflict(error),
        Abort::Application(error) if !has_temporary_cause(&error) => failure_outcome(jobs, error),
        // The handler's error may come from another service, so count it as a store outage only if a probe fails too.
        Abort::Application(error) | Abort::RollbackUnconfirmed(error) => {
            match with_store_timeout(inbox, inbox.probe()).await {
                Ok(()) => failure_outcome(jobs, error),
                Err(_) => TxOutcome::Outage(error),
            }
        }
        Abort::Store(error) => diagnose_store_error(shard, jobs, error).await?,
    };
    let outcome = check_blocking_handler(inbox, jobs, outcome).await;
    for job in &mut *jobs {
        // If another handler committed just before this transaction began, the store was working, so this message's
        // handler may have caused the error itself. We then do not mark the store as down. If it really is down, a
        // health check or a later transaction will show that.
        let may_be_cause = job.progress.has_run() && snapshot.has_recent_effect();
        job.outage = match &outcome {
            TxOutcome::Rejected(error) => Some(health.report(error)),
            TxOutcome::Busy(_) if may_be_cause => None,
            // This job keeps timing out on a lock or a connection. It had already claimed its message id, so it is not
            // merely waiting for another consumer that has the same message. Report a store problem.
            TxOutcome::Busy(error) if was_run_or_parked(job) && job.conflicts.is_backing_off() => {
                Some(health.report(error))
            }
            // Mark the store as down only if this job's previous transaction hit a store problem too. One lost
            // connection is not an outage, and the health check below detects most real outages.
            TxOutcome::Outage(error) if job.outage.is_some() && !may_be_cause => Some(health.report(error)),
            TxOutcome::Outage(_) => Some(Outage::gauge_only(meter::store_outage(inbox.group()))),
            _ => None,
        };
    }
    match &outcome {
        TxOutcome::Conflict(error) => {
            meter::retry(inbox.group(), error.kind());
            sleep(CONFLICT_BACKOFF.pause_after(1)).await;
        }
        TxOutcome::Outage(error) => {
            meter::retry(inbox.group(), error.kind());
            tracing::debug!(error = error.details(), "running the transaction again");
            sleep(OUTAGE_RETRY_DELAY).await;
            health.wait_for(inbox).await?;
        }
        _ => {}
    }
    for job in &mut *jobs {
        if matches!(job.progress, Progress::LeaseLost) && is_processed(shard, job).await? {
            job.progress = Progress::AlreadySettled;
        }
    }
    match (out_of_space_error, outcome) {
        // The store was unavailable, and we have just waited for it to recover. Even if the cause was a full disk,
        // there may be space now. The first time that this happens, simply rerun the transaction.
        (_, outcome @ TxOutcome::Outage(_)) if jobs.iter().all(|job| job.interruptions == 0) => Ok(outcome),
        // Trust an out-of-space error even if the store passes its health check. That check writes only to the inbox's
        // own tables, which can have room while the application's tables cannot grow.
        (Some(error), TxOutcome::AbortedByMessage | TxOutcome::Failed(_) | TxOutcome::Outage(_))
            if jobs.iter().any(has_written) =>
        {
            sleep(OUTAGE_RETRY_DELAY).await;
            Ok(record_out_of_space(shard, jobs, error, snapshot))
        }
        (_, outcome) => Ok(outcome),
    }
}

/// Checks whether an apparent store outage was really caused by a handler that blocked its thread past its timeout. The
/// database aborts a transaction that stays idle for too long, which looks like an outage to us. If a handler did block
/// and the store is healthy, returns a handler timeout instead of `outcome`.
async fn check_blocking_handler(inbox: &AnyInbox, jobs: &mut [Job], outcome: TxOutcome) -> TxOutcome {
    match (outcome, jobs.iter().find_map(|job| job.exceeded_timeout)) {
        (TxOutcome::Outage(error), Some(timeout)) if !error.may_have_effects() => {
            match with_store_timeout(inbox, inbox.probe()).await {
                Ok(()) => blocking::fail_with_timeout(jobs, timeout, error),
                Err(_) => TxOutcome::Outage(error),
            }
        }
        (outcome, _) => outcome,
    }
}

/// Records that a message's transaction ran out of disk space. If the batch has several messages, records nothing,
/// because we only learn which one is at fault by rerunning them in smaller batches.
fn record_out_of_space(shard: &Shard, jobs: &mut [Job], error: Error, snapshot: EffectSnapshot) -> TxOutcome {
    let [job] = jobs else {
        return TxOutcome::OutOfSpace(error);
    };
    // Do not report an outage here. Either the store is full or this one message needs too much space, and
    // `health.space` decides which by watching whether other messages succeed.
    job.outage = None;
    shard.health.space.record_out_of_space(&job.pending, snapshot);
    TxOutcome::OutOfSpace(error)
}

/// Returns whether the job may have written to the store, by running its handler or by being saved for later.
///
/// Returns `false` if the job failed in its step, the hook that runs before the transaction. An out-of-space error from
/// a step comes from some other service.
fn has_written(job: &Job) -> bool {
    was_run_or_parked(job) && (job.prepared.is_some() || matches!(job.progress, Progress::Parked(_)))
}

/// Returns the error that aborted the transaction, if it means that the store is out of space.
///
/// Returns `None` if the error needs its own handling: the handler asked for a specific delay, or some of the message's
/// writes may have been committed.
fn out_of_space_error<'a>(inbox: &AnyInbox, abort: &'a Abort) -> Option<&'a Error> {
    let error = match abort {
        Abort::Store(error) => error,
        Abort::Application(error) | Abort::RollbackUnconfirmed(error) if has_temporary_cause(error) => error,
        _ => return None,
    };
    let is_full = is_out_of_space(inbox, error);
    (is_full && error.delay().is_none() && !error.may_have_effects()).then_some(error)
}

/// Determines whether a store error is a problem with the store itself, or may have been caused by a message.
async fn diagnose_store_error(shard: &Shard, jobs: &[Job], error: Error) -> Result<TxOutcome> {
    let has_run = jobs.iter().any(|job| job.progress.has_run());
    let is_untouched = jobs.iter().all(|job| matches!(job.progress, Progress::Untouched));
    Ok(match error.kind() {
        ErrorKind::Busy | ErrorKind::InFlight => diagnose_busy(shard, error).await?,
        kind if kind.is_retryable() => TxOutcome::Outage(error),
        _ if !has_run && shard.health.is_fatal(&error) => return Err(error),
        _ if with_store_timeout(&shard.inbox, shard.inbox.probe()).await.is_err() => TxOutcome::Outage(error),
        // These errors cannot be a message's fault. A privilege error could only be if a handler had run, and a driver
        // error only if the transaction had got as far as claiming a message.
        ErrorKind::Denied if !has_run => TxOutcome::Rejected(error),
        ErrorKind::Store if is_untouched => TxOutcome::Rejected(error),
        // We were denied access, but the health check above passed, so the privilege may be back. Treat this as a short
        // outage and rerun. If the message itself causes the error, its attempt fails after a few such reruns.
        ErrorKind::Denied => TxOutcome::Outage(error),
        _ => TxOutcome::Failed(error),
    })
}

/// Probes whether the whole store is locked or out of connections and, if so, waits for it as in an outage.
async fn diagnose_busy(Shard { inbox, health, .. }: &Shard, error: Error) -> Result<TxOutcome> {
    meter::retry(inbox.group(), error.kind());
    let probes = AtomicUsize::new(0);
    let probe = || {
        probes.fetch_add(1, Ordering::Relaxed);
        with_store_timeout(inbox, inbox.probe())
    };
    match health.retry_until_shutdown(probe).await? {
        // The consumer is shutting down. Give up instead of rerunning the transaction, which could block on the same
        // lock again and delay the exit.
        None => Err(error),
        Some(()) if probes.into_inner() > 1 => Ok(TxOutcome::Locked),
        Some(()) => Ok(TxOutcome::Busy(error)),
    }
}
