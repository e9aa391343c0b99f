//! [`ConnectionLimiter`], which limits the number of connections used concurrently outside of transactions.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

const MAX_CONNECTIONS: usize = 32;

/// If no waiting request has obtained a connection for this long, we let one request exceed the connection limit.
///
/// This prevents a deadlock. For example, the futures in a buffered stream may hold all the connections, while the loop
/// that reads the stream awaits a request of its own. The loop does not poll those futures while it waits, so they
/// would never release a connection.
const MAX_STALL: Duration = Duration::from_millis(100);

pub(crate) struct ConnectionLimiter {
    free: Arc<Semaphore>,
    /// When a waiting request was last allowed to proceed.
    last_progress: Mutex<Instant>,
}

impl ConnectionLimiter {
    pub(super) fn new() -> Self {
        Self {
            free: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            last_progress: Mutex::new(Instant::now()),
        }
    }

    /// Waits up to `limit` for a semaphore permit, which the caller must hold while it uses a connection.
    ///
    /// Returns `None` if no waiter has made progress for [`MAX_STALL`]. The caller then proceeds without a permit, to
    /// break a possible deadlock.
    pub(super) async fn acquire(&self, limit: Duration) -> Result<Option<OwnedSemaphorePermit>> {
        if let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() {
            return Ok(Some(permit));
        }
        Box::pin(timeout(limit, self.wait())).await.map_err(|_| {
            let message = format!(
                "no connection became free within {limit:?}; check that the server answers, make fewer requests at \
                 once, or raise `timeout`"
            );
            Error::new(ErrorKind::Busy, message)
        })
    }

    async fn wait(&self) -> Option<OwnedSemaphorePermit> {
        let mut queued = pin!(Arc::clone(&self.free).acquire_owned());
        loop {
            let permit = timeout(MAX_STALL, &mut queued).await.ok().and_then(Result::ok);
            let mut last_progress = self.last_progress.lock();
            if permit.is_some() || last_progress.elapsed() >= MAX_STALL {
                *last_progress = Instant::now();
                return permit;
            }
        }
    }
}
