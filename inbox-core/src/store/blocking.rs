//! [`blocking`], for stores whose driver blocks the thread.

use crate::error::{Error, ErrorKind, Result};

/// Runs `work` on a separate thread, so that it does not block the async runtime.
///
/// If you drop the future, `work` continues, but its result is lost.
///
/// # Errors
///
/// Returns the errors of `work`, and [`ErrorKind::Unavailable`] if the runtime shuts down before `work` starts.
///
/// # Panics
///
/// Panics if `work` panics, or if called outside a tokio runtime.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(failed) => match failed.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_cancelled) => Err(Error::new(
                ErrorKind::Unavailable,
                "the async runtime is shutting down, so the operation did not start and nothing was written",
            )),
        },
    }
}
