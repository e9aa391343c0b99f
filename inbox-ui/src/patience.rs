//! Timeouts for store calls.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use tokio::task::JoinError;
use tokio::time::timeout;

/// Applies a two-minute timeout to a store call that may scan all messages or wait for locks.
pub(crate) fn with_long_timeout<T>(call: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
    timeout_after(Duration::from_secs(120), call)
}

pub(crate) async fn timeout_after<T>(limit: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, call).await.unwrap_or_else(|_| {
        let message = format!("the database did not respond within {limit:?}; check that it is running");
        Err(Error::new(ErrorKind::Unavailable, message))
    })
}

/// Returns a spawned task's result, converting a panic or cancellation into an error.
pub(crate) fn flatten_join<T>(task: Result<Result<T>, JoinError>) -> Result<T> {
    task.unwrap_or_else(|error| {
        let message = "the request failed because of a bug in the database adapter or in inbox-ui; check the log of \
                       the process that serves the web UI";
        Err(Error::new(ErrorKind::Store, message).with_source(error))
    })
}
