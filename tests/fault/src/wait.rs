//! Waits for conditions, and repeats the test's own calls, which the faults hit too.

use std::time::{Duration, Instant};

use inbox::BoxError;

/// How long the test waits for a consumer, for example for the next effect after the faults have ended.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

/// The longest outage. On a busy machine, Kafka and RabbitMQ need minutes to restart.
const OUTAGE: Duration = Duration::from_secs(420);

/// Blocks until `condition` holds, and returns whether it did so in time.
pub(crate) fn happens_within(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > limit {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    true
}

/// Repeats `call` until it succeeds, or returns its last error after [`OUTAGE`].
pub(crate) async fn insist<T, E: Into<BoxError>>(call: impl AsyncFn() -> Result<T, E>) -> Result<T, BoxError> {
    let start = Instant::now();
    loop {
        match tokio::time::timeout(OUTAGE, call()).await? {
            Err(_) if start.elapsed() < OUTAGE => tokio::time::sleep(Duration::from_millis(200)).await,
            result => return result.map_err(Into::into),
        }
    }
}
