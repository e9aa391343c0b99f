//! Reruns a transaction whose handler failed on a *stale* connection, one whose prepared statements a migration has
//! outdated. That is not the message's fault.
//!
//! The store closes each stale connection, so a message should hit at most as many as the pool holds. If it hits more,
//! closing connections is not helping, and the attempt fails.

use std::error::Error as _;
use std::iter::successors;

use inbox_core::for_consumers::meter;
use inbox_core::{Error, ErrorKind, Transactions};

use super::transaction::{self, Abort};
use crate::engine::job::{Job, Progress};
use crate::engine::store::{AnyInbox, AnyTx};

/// Rolls back after the handlers were aborted. Returns `abort`, unless a stale connection or the rollback reveals a
/// different cause.
pub(super) async fn roll_back(inbox: &AnyInbox, mut tx: AnyTx, jobs: &mut [Job], abort: Abort) -> Abort {
    let is_stale = match &abort {
        Abort::Application(error) => close_if_stale(inbox, &mut tx, error),
        _ => false,
    };
    match transaction::roll_back(inbox, tx, abort).await {
        Abort::Application(error) if is_stale => rerun_if_allowed(inbox, jobs, error),
        abort => abort,
    }
}

fn close_if_stale(inbox: &AnyInbox, tx: &mut AnyTx, error: &Error) -> bool {
    successors(error.source(), |&cause| cause.source()).any(|cause| inbox.store().close_if_stale(tx, cause))
}

/// Clears the handler's failure so that its messages rerun, unless the error is final or they have run out of reruns.
fn rerun_if_allowed(inbox: &AnyInbox, jobs: &mut [Job], error: Error) -> Abort {
    let max_reruns = inbox.store().pool_size().unwrap_or(1);
    let has_failed = |job: &&mut Job| matches!(job.progress, Progress::Started | Progress::Failed(_));
    let failed: Vec<&mut Job> = jobs.iter_mut().filter(has_failed).collect();
    let is_final = error.kind() == ErrorKind::Poison || error.may_have_effects();
    if is_final || failed.iter().any(|job| job.stale_reruns >= max_reruns) {
        return Abort::Application(error);
    }
    for job in failed {
        job.stale_reruns += 1;
        job.progress = Progress::Started;
    }
    meter::retry(inbox.group(), ErrorKind::Conflict);
    tracing::debug!(
        error = error.details(),
        "running the transaction again on another connection"
    );
    Abort::Messages
}
