//! Repeats the test's own calls, which the faults hit too.

use std::time::{Duration, Instant};

use inbox::BoxError;

/// How long the test waits for anything, including the next effect after the faults have ended.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

/// Repeats `call` until it succeeds, or returns its last error after [`PATIENCE`].
pub(crate) async fn insist<T, E: Into<BoxError>>(call: impl AsyncFn() -> Result<T, E>) -> Result<T, BoxError> {
    let start = Instant::now();
    loop {
        match tokio::time::timeout(PATIENCE, call()).await? {
            Err(_) if start.elapsed() < PATIENCE => tokio::time::sleep(Duration::from_millis(200)).await,
            result => return result.map_err(Into::into),
        }
    }
}
