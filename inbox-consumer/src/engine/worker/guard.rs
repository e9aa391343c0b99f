//! Runs application code with a timeout, and converts its panics into errors.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use inbox_core::{BoxError, Error, ErrorKind, Result};
use tokio::time::timeout;
use tracing::{Instrument, Span};

use crate::engine::job::conflicts::is_contention;
use crate::engine::store::AnyInbox;
use crate::panics::panic_error;

/// Appended to the error of a step or handler that timed out.
pub(super) const TIMEOUT_HINT: &str = "; if it needs that long, raise `handler_timeout`";

/// Runs a step, a handler or a publisher in `span`.
pub(crate) async fn guarded<R>(
    limit: Duration,
    advice: &'static str,
    span: Span,
    call: impl Future<Output = Result<R, BoxError>>,
) -> Result<R, BoxError> {
    // The call is dropped inside this block, so that a panic during the drop is caught too.
    let call = async { timeout(limit, call).await }.instrument(span);
    match AssertUnwindSafe(call).catch_unwind().await {
        Ok(Ok(result)) => result,
        Ok(Err(_elapsed)) => {
            let text = format!("the handler was cancelled because it took longer than {limit:?}{advice}");
            Err(Error::new(ErrorKind::Handler, text).into())
        }
        Err(panic) => Err(panic_error(&*panic).into()),
    }
}

/// Converts a step's or handler's error into an inbox error. A retryable error is wrapped as a handler failure, because
/// it may come from a service other than the store. Only conflicts and lock timeouts stay retryable.
pub(crate) fn classify(inbox: &AnyInbox, error: BoxError) -> Error {
    let error = inbox.handler_error(error);
    if error.is_retryable() && !is_contention(&error) {
        return Error::of_handler(ErrorKind::Handler, error);
    }
    error
}
