//! Handlers that block their thread beyond their time limit. They cannot be cancelled, but the server ends their transaction.
//!
//! One whose transaction still commits has done no harm.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::FutureExt;
use inbox_core::{Error, ErrorKind};
use tokio::time::Instant;

use crate::engine::job::decision::TxOutcome;
use crate::engine::job::{Job, Progress};

/// Sets `exceeded` to `timeout` if that passes while `call` has the thread. A call that only waits for the thread is not to blame.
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

/// Turns the loss of a transaction into the time-out of the handler that has blocked beyond `timeout`.
pub(super) fn fail_with_timeout(jobs: &mut [Job], timeout: Duration, cause: Error) -> TxOutcome {
    let text = format!(
        "the handler blocked its thread, took longer than {timeout:?}, and lost its transaction; move that work to \
         `spawn_blocking` in a step, or raise `handler_timeout`"
    );
    let error = Error::new(ErrorKind::Handler, text).with_source(cause);
    // Later handlers have only failed because the transaction was gone.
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
