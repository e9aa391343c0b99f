//! Finds out why a transaction was not committed, and waits until another one can succeed.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::{is_early_end, meter};
use inbox_core::{Error, ErrorKind, Result, RetryPolicy};
use tokio::time::sleep;

use super::transaction::{Abort, failed, has_temporary_cause, is_processed};
use super::{blocking, early_end};
use crate::engine::job::decision::{Ending, is_involved};
use crate::engine::job::{Job, Progress};
use crate::engine::outage::{Evidence, Outage};
use crate::engine::parts::Shard;
use crate::engine::store::{AnyInbox, is_out_of_space, with_store_timeout};

/// The pause after a conflict. Its jitter separates the transactions.
const CONFLICT_PAUSE: RetryPolicy =
    RetryPolicy::never().with_pauses(Duration::from_millis(1), Duration::from_millis(1));

/// The pause after an outage, in case the store answers probes but fails transactions.
const OUTAGE_PAUSE: Duration = Duration::from_millis(50);

/// Returns an error if the consumer has to stop.
pub(super) async fn diagnose(shard: &Shard, jobs: &mut [Job], abort: Abort, evidence: Evidence) -> Result<Ending> {
    let Shard { inbox, health, .. } = shard;
    let is_conflict = abort.conflict().is_some();
    let lack_of_space = lack_of_space(inbox, &abort).cloned();
    let ending = match abort {
        Abort::Messages => Ending::Stopped,
        Abort::Store(error) if is_early_end(&error) => early_end::read(shard, jobs, error).await?,
        Abort::Application(error) | Abort::Store(error) if is_conflict => Ending::Conflict(error),
        Abort::Application(error) if !has_temporary_cause(&error) => failed(jobs, error),
        // The application's error is the store's only if the store does not answer now.
        Abort::Application(error) | Abort::Unanswered(error) => match with_store_timeout(inbox, inbox.probe()).await {
            Ok(()) => failed(jobs, error),
            Err(_) => Ending::Outage(error),
        },
        Abort::Store(error) => of_the_store(shard, jobs, error).await?,
    };
    let ending = blame_blocking(inbox, jobs, ending).await;
    for job in &mut *jobs {
        // If the store has failed just now instead, a probe or a later transaction shows that.
        let may_be_the_cause = job.progress.has_run() && evidence.has_recent_effect();
        job.outage = match &ending {
            Ending::Refused(error) => Some(health.report(error)),
            Ending::Busy(_) if may_be_the_cause => None,
            // After the claim, it is not another consumer with the same message that is in the way.
            Ending::Busy(error) if is_involved(job) && job.conflicts.is_set_aside() => Some(health.report(error)),
            // A single lost connection is no outage, and a probe finds most others.
            Ending::Outage(error) if job.outage.is_some() && !may_be_the_cause => Some(health.report(error)),
            Ending::Outage(_) => Some(Outage::only_in(meter::store_outage(inbox.group()))),
            _ => None,
        };
    }
    match &ending {
        Ending::Conflict(error) => {
            meter::retry(inbox.group(), error.kind());
            sleep(CONFLICT_PAUSE.pause_after(1)).await;
        }
        Ending::Outage(error) => {
            meter::retry(inbox.group(), error.kind());
            tracing::debug!(error = error.details(), "running the transaction again");
            sleep(OUTAGE_PAUSE).await;
            health.wait_for(inbox).await?;
        }
        _ => {}
    }
    for job in &mut *jobs {
        if matches!(job.progress, Progress::LeaseLost) && is_processed(shard, job).await? {
            job.progress = Progress::AlreadySettled;
        }
    }
    match (lack_of_space, ending) {
        // The worker has waited for the store, which may have space again.
        (_, ending @ Ending::Outage(_)) if jobs.iter().all(|job| job.interruptions == 0) => Ok(ending),
        // A probe proves nothing here, because the inbox's tables can have free room while others cannot grow.
        (Some(error), Ending::Stopped | Ending::Failed(_) | Ending::Outage(_)) if jobs.iter().any(has_written) => {
            sleep(OUTAGE_PAUSE).await;
            Ok(without_space(shard, jobs, error, evidence))
        }
        (_, ending) => Ok(ending),
    }
}

/// A lost transaction is no outage if a handler has blocked beyond its time limit, and the store answers.
async fn blame_blocking(inbox: &AnyInbox, jobs: &mut [Job], ending: Ending) -> Ending {
    match (ending, jobs.iter().find_map(|job| job.blocked_beyond)) {
        (Ending::Outage(error), Some(limit)) if !error.may_have_effects() => {
            match with_store_timeout(inbox, inbox.probe()).await {
                Ok(()) => blocking::time_out(jobs, limit, error),
                Err(_) => Ending::Outage(error),
            }
        }
        (ending, _) => ending,
    }
}

/// Notes which message has found no space. A batch has to be split first.
fn without_space(shard: &Shard, jobs: &mut [Job], error: Error, evidence: Evidence) -> Ending {
    let [job] = jobs else { return Ending::Full(error) };
    // Whether this is an outage depends on the other messages.
    job.outage = None;
    shard.health.space.was_lacking(&job.pending, evidence);
    Ending::Full(error)
}

/// A step runs outside the transaction, so its errors are those of another service.
fn has_written(job: &Job) -> bool {
    is_involved(job) && (job.prepared.is_some() || matches!(job.progress, Progress::Parked(_)))
}

/// Returns the error if the store had no space, unless the application has said what should happen to the message.
fn lack_of_space<'a>(inbox: &AnyInbox, abort: &'a Abort) -> Option<&'a Error> {
    let error = match abort {
        Abort::Store(error) => error,
        Abort::Application(error) | Abort::Unanswered(error) if has_temporary_cause(error) => error,
        _ => return None,
    };
    let is_full = is_out_of_space(inbox, error);
    (is_full && error.delay().is_none() && !error.may_have_effects()).then_some(error)
}

/// Finds out whether an error of the store is about the store, or may be about a message.
async fn of_the_store(shard: &Shard, jobs: &[Job], error: Error) -> Result<Ending> {
    let has_run = jobs.iter().any(|job| job.progress.has_run());
    let is_untouched = jobs.iter().all(|job| matches!(job.progress, Progress::Untouched));
    Ok(match error.kind() {
        ErrorKind::Busy | ErrorKind::InFlight => busy(shard, error).await?,
        kind if kind.is_retryable() => Ending::Outage(error),
        _ if !has_run && shard.health.ends_run(&error) => return Err(error),
        _ if with_store_timeout(&shard.inbox, shard.inbox.probe()).await.is_err() => Ending::Outage(error),
        // Nothing that a message contains can have caused these.
        ErrorKind::Denied if !has_run => Ending::Refused(error),
        ErrorKind::Store if is_untouched => Ending::Refused(error),
        // The privilege may be back already. If the message is the cause, its interruptions add up.
        ErrorKind::Denied => Ending::Outage(error),
        _ => Ending::Failed(error),
    })
}

/// Finds out whether the whole store is locked or out of connections, and waits for it as in an outage.
async fn busy(Shard { inbox, health, .. }: &Shard, error: Error) -> Result<Ending> {
    meter::retry(inbox.group(), error.kind());
    let probes = AtomicUsize::new(0);
    let probe = || {
        probes.fetch_add(1, Ordering::Relaxed);
        with_store_timeout(inbox, inbox.probe())
    };
    match health.retry_until_shutdown(probe).await? {
        // Each further transaction could make the shutdown wait for the lock again.
        None => Err(error),
        Some(()) if probes.into_inner() > 1 => Ok(Ending::Locked),
        Some(()) => Ok(Ending::Busy(error)),
    }
}
