//! Detects handlers that block their thread past their timeout. We cannot cancel such a handler, but the database
//! server eventually aborts its idle transaction.
//!
//! If the handler returns before that happens and the transaction commits, the message counts as processed.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::FutureExt;
use inbox_core::{Error, ErrorKind};
use tokio::time::Instant;

use crate::engine::job::decision::TxOutcome;
use crate::engine::job::{Job, Progress};

/// Polls `call`, and sets `exceeded` if `timeout` expires during one of those polls. A timeout that expires between
/// polls is ignored, because this call was not the one blocking the thread.
pub(super) fn watch<F: Future + Unpin>(
    mut call: F,
    timeout: Duration,
    exceeded: &mut Option<Duration>,
) -> impl Future<Output = F::Output> {
    let started_at = Instant::now();
    poll_fn(move |context| {
        let was_within_timeout = started_at.elapsed() < timeout;
        let poll = call.poll_unpin(context);
        if was_within_timeout && started_at.elapsed() >= timeout {
            *exceeded = Some(timeout);
        }
        poll
    })
}

/// Handles a transaction that was lost while a handler blocked its thread past `timeout`. Blames the failure on that
/// handler instead of on the store.
pub(super) fn fail_with_timeout(jobs: &mut [Job], timeout: Duration, cause: Error) -> TxOutcome {
    let text = format!(
        "the handler blocked its thread, took longer than {timeout:?}, and lost its transaction; move that work to \
         `spawn_blocking` in a step, or raise `handler_timeout`"
    );
    let error = Error::new(ErrorKind::Handler, text).with_source(cause);
    // Clear the failures of later handlers, which failed only because the transaction was gone.
    for job in jobs
        .iter_mut()
        .filter(|job| matches!(job.progress, Progress::Failed(_)))
    {
        job.progress = Progress::Started;
    }
    let mut blockers: Vec<_> = jobs.iter_mut().filter(|job| job.exceeded_timeout.is_some()).collect();
    let [blocker] = &mut blockers[..] else {
        return TxOutcome::Failed(error);
    };
    blocker.progress = Progress::Failed(error);
    TxOutcome::AbortedByMessage
}
