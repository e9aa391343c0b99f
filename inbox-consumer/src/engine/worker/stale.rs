//! Reruns a transaction whose handler failed on a *stale* connection: a schema migration has invalidated the
//! connection's prepared statements. That is not the message's fault, so the rerun does not use up an attempt.
//!
//! The store closes each stale connection that we hit. With a pool of 10 connections, a message should therefore need
//! at most 10 reruns. If it needs more, closing connections is not helping, and the attempt fails.

use std::error::Error as _;
use std::iter::successors;

use inbox_core::for_consumers::meter;
use inbox_core::{Error, ErrorKind, Transactions};

use super::transaction::{self, Abort};
use crate::engine::job::{Job, Progress};
use crate::engine::store::{AnyInbox, AnyTx};

/// Rolls back a batch whose handlers did not all succeed, and returns the reason for the failure.
///
/// That is normally `abort`. It can differ if the rollback fails, or if a schema migration had invalidated the
/// connection's prepared statements and the batch can simply rerun.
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

/// Clears the failure of the jobs that hit a stale connection, so that they rerun without using up an attempt.
///
/// The failure stands if the error is permanent, if the handler may have left effects, or if a job has already rerun
/// once for each connection in the pool.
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
