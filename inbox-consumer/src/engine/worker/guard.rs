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

/// Appended to the error when a handler, or the step that runs before its transaction, times out.
pub(super) const TIMEOUT_HINT: &str = "; if it needs that long, raise `handler_timeout`";

/// Runs application code in `span`, and cancels it after `limit`. A timeout or a panic becomes an error. `advice` is
/// appended to the timeout's error message.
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

/// Converts an error from application code into an inbox error.
///
/// A temporary error, such as a lost connection, does not show that our store is down, because the code may have called
/// another service. We therefore wrap it as an ordinary handler failure. The exception is contention with another
/// transaction, which stays retryable.
pub(crate) fn classify(inbox: &AnyInbox, error: BoxError) -> Error {
    let error = inbox.handler_error(error);
    if error.is_retryable() && !is_contention(&error) {
        return Error::of_handler(ErrorKind::Handler, error);
    }
    error
}
