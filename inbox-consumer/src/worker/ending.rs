//! Finds out why a transaction was not committed, and waits until another one can succeed.

use std::time::Duration;

use inbox_core::for_consumers::{self, answer, meter};
use inbox_core::{EarlyEnd, Error, ErrorKind, Inbox, Result, RetryPolicy, Transactions};
use tokio::time::sleep;

use super::steps::{Abort, has_temporary_cause};
use crate::decision::{CHECK_EFFECTS, Ending};
use crate::job::{Job, Progress};
use crate::outage::StoreHealth;

/// The pauses after conflicts. Their jitter separates the transactions.
const CONFLICT_PAUSES: RetryPolicy =
    RetryPolicy::never().with_pauses(Duration::from_millis(1), Duration::from_millis(10));

/// The pause after an outage, in case the store answers probes but fails transactions.
const OUTAGE_PAUSE: Duration = Duration::from_millis(50);

/// Returns an error if the store cannot be used at all.
pub(super) async fn diagnose<S: Transactions, T>(
    health: &StoreHealth,
    inbox: &Inbox<S>,
    jobs: &mut [Job<T>],
    abort: Abort,
) -> Result<Ending> {
    let ending = match abort {
        Abort::Messages => Ending::Stopped,
        // Effects are stored without their records, so running the handlers again would repeat them.
        Abort::Store(error) if error.early_end() == Some(EarlyEnd::PartlyRolledBack) => {
            ended_early(health, inbox, jobs, error).await?
        }
        Abort::Application(error) | Abort::Store(error) if error.kind() == ErrorKind::Conflict => {
            Ending::Conflict(error)
        }
        Abort::Application(error) if !has_temporary_cause(&error) => failed(jobs, error),
        // The application's error is the store's only if the store does not answer now.
        Abort::Application(error) | Abort::Unanswered(error) => match answer(inbox, inbox.probe()).await {
            Ok(()) => failed(jobs, error),
            Err(_) => Ending::Outage(error),
        },
        Abort::Store(error) => match error.kind() {
            ErrorKind::Busy | ErrorKind::InFlight => Ending::Busy,
            ErrorKind::TransactionEnded => ended_early(health, inbox, jobs, error).await?,
            kind if kind.is_retryable() => Ending::Outage(error),
            ErrorKind::Denied | ErrorKind::Schema if !jobs.iter().any(|job| job.progress.has_run()) => {
                return Err(error);
            }
            _ => {
                // If a table or a privilege is missing, no message is to blame.
                health.wait_for(inbox).await?;
                Ending::Failed(error)
            }
        },
    };
    match &ending {
        Ending::Conflict(error) => {
            meter::retry(inbox.group(), error.kind());
            sleep(CONFLICT_PAUSES.pause_after(jobs[0].conflicts + 1)).await;
        }
        Ending::Outage(error) => {
            meter::retry(inbox.group(), error.kind());
            tracing::debug!(error = format!("{error:#}"), "running the transaction again");
            sleep(OUTAGE_PAUSE).await;
            health.wait_for(inbox).await?;
        }
        _ => {}
    }
    for job in jobs {
        if matches!(job.progress, Progress::LeaseLost) && is_processed(health, inbox, job).await? {
            job.progress = Progress::AlreadySettled;
        }
    }
    Ok(ending)
}

fn failed<T>(jobs: &[Job<T>], error: Error) -> Ending {
    let knows_the_cause = jobs.iter().any(|job| matches!(job.progress, Progress::Failed(_)));
    if knows_the_cause {
        Ending::Stopped
    } else {
        Ending::Failed(error)
    }
}

async fn ended_early<S: Transactions, T>(
    health: &StoreHealth,
    inbox: &Inbox<S>,
    jobs: &mut [Job<T>],
    error: Error,
) -> Result<Ending> {
    match error.early_end() {
        Some(EarlyEnd::RolledBack) => {}
        Some(EarlyEnd::PartlyRolledBack) => {
            let text = format!("{}; {CHECK_EFFECTS}", error.details());
            return Ok(Ending::RolledBackEarly(Error::new(error.kind(), text)));
        }
        Some(_) => {
            tracing::warn!(group = %inbox.group(), error = error.details(), "a handler has committed the transaction");
            return Ok(Ending::CommittedEarly(error));
        }
        // This store cannot tell what it has committed, so an operator has to check each message that has a record.
        None => {
            for job in &mut *jobs {
                let was_claimed = job.progress.has_run() || matches!(job.progress, Progress::Claimed);
                if was_claimed && inbox.store().pending().is_some() && is_processed(health, inbox, job).await? {
                    job.progress = Progress::Recorded(error.clone());
                }
            }
        }
    }
    Ok(failed(jobs, error))
}

async fn is_processed<S: Transactions, T>(health: &StoreHealth, inbox: &Inbox<S>, job: &Job<T>) -> Result<bool> {
    let id = job.message().id;
    Ok(health
        .ask(|| for_consumers::find_processed(inbox, id.into()))
        .await?
        .is_some())
}
