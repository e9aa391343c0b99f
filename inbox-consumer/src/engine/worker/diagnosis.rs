//! Finds out why a transaction was not committed, and waits until another one can succeed.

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

/// The pause after a conflict. Its jitter separates the transactions.
const CONFLICT_BACKOFF: RetryPolicy =
    RetryPolicy::never().with_pauses(Duration::from_millis(1), Duration::from_millis(1));

/// The pause after an outage, in case the store answers probes but fails transactions.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns an error if the consumer has to stop.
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
        // The application's error is the store's only if the store does not answer now.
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
        // If the store has failed just now instead, a probe or a later transaction shows that.
        let may_be_cause = job.progress.has_run() && snapshot.has_recent_effect();
        job.outage = match &outcome {
            TxOutcome::Rejected(error) => Some(health.report(error)),
            TxOutcome::Busy(_) if may_be_cause => None,
            // After the claim, it is not another consumer with the same message that is in the way.
            TxOutcome::Busy(error) if was_run_or_parked(job) && job.conflicts.is_backing_off() => {
                Some(health.report(error))
            }
            // A single lost connection is no outage, and a probe finds most others.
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
        // The worker has waited for the store, which may have space again.
        (_, outcome @ TxOutcome::Outage(_)) if jobs.iter().all(|job| job.interruptions == 0) => Ok(outcome),
        // A probe proves nothing here, because the inbox's tables can have free room while others cannot grow.
        (Some(error), TxOutcome::AbortedByMessage | TxOutcome::Failed(_) | TxOutcome::Outage(_))
            if jobs.iter().any(has_written) =>
        {
            sleep(OUTAGE_RETRY_DELAY).await;
            Ok(record_out_of_space(shard, jobs, error, snapshot))
        }
        (_, outcome) => Ok(outcome),
    }
}

/// A lost transaction is no outage if a handler has blocked beyond its time limit, and the store answers.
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

/// Notes which message has found no space. A batch has to be split first.
fn record_out_of_space(shard: &Shard, jobs: &mut [Job], error: Error, snapshot: EffectSnapshot) -> TxOutcome {
    let [job] = jobs else {
        return TxOutcome::OutOfSpace(error);
    };
    // Whether this is an outage depends on the other messages.
    job.outage = None;
    shard.health.space.record_out_of_space(&job.pending, snapshot);
    TxOutcome::OutOfSpace(error)
}

/// A step runs outside the transaction, so its errors are those of another service.
fn has_written(job: &Job) -> bool {
    was_run_or_parked(job) && (job.prepared.is_some() || matches!(job.progress, Progress::Parked(_)))
}

/// Returns the error if the store had no space, unless the application has said what should happen to the message.
fn out_of_space_error<'a>(inbox: &AnyInbox, abort: &'a Abort) -> Option<&'a Error> {
    let error = match abort {
        Abort::Store(error) => error,
        Abort::Application(error) | Abort::RollbackUnconfirmed(error) if has_temporary_cause(error) => error,
        _ => return None,
    };
    let is_full = is_out_of_space(inbox, error);
    (is_full && error.delay().is_none() && !error.may_have_effects()).then_some(error)
}

/// Finds out whether an error of the store is about the store, or may be about a message.
async fn diagnose_store_error(shard: &Shard, jobs: &[Job], error: Error) -> Result<TxOutcome> {
    let has_run = jobs.iter().any(|job| job.progress.has_run());
    let is_untouched = jobs.iter().all(|job| matches!(job.progress, Progress::Untouched));
    Ok(match error.kind() {
        ErrorKind::Busy | ErrorKind::InFlight => diagnose_busy(shard, error).await?,
        kind if kind.is_retryable() => TxOutcome::Outage(error),
        _ if !has_run && shard.health.is_fatal(&error) => return Err(error),
        _ if with_store_timeout(&shard.inbox, shard.inbox.probe()).await.is_err() => TxOutcome::Outage(error),
        // Nothing that a message contains can have caused these.
        ErrorKind::Denied if !has_run => TxOutcome::Rejected(error),
        ErrorKind::Store if is_untouched => TxOutcome::Rejected(error),
        // The privilege may be back already. If the message is the cause, its interruptions add up.
        ErrorKind::Denied => TxOutcome::Outage(error),
        _ => TxOutcome::Failed(error),
    })
}

/// Finds out whether the whole store is locked or out of connections, and waits for it as in an outage.
async fn diagnose_busy(Shard { inbox, health, .. }: &Shard, error: Error) -> Result<TxOutcome> {
    meter::retry(inbox.group(), error.kind());
    let probes = AtomicUsize::new(0);
    let probe = || {
        probes.fetch_add(1, Ordering::Relaxed);
        with_store_timeout(inbox, inbox.probe())
    };
    match health.retry_until_shutdown(probe).await? {
        // Each further transaction could make the shutdown wait for the lock again.
        None => Err(error),
        Some(()) if probes.into_inner() > 1 => Ok(TxOutcome::Locked),
        Some(()) => Ok(TxOutcome::Busy(error)),
    }
}
