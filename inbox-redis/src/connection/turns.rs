//! [`Turns`], which limit the connections that requests outside of transactions use at once.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

const MAX_TURNS: usize = 32;

/// If the queue stands still for this long, one request passes without a turn. The turns may belong to futures that
/// wait for this very request, such as those in a buffered stream.
const LONGEST_STALL: Duration = Duration::from_millis(100);

pub(crate) struct Turns {
    free: Arc<Semaphore>,
    /// When a waiting request last went ahead.
    moved_at: Mutex<Instant>,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            free: Arc::new(Semaphore::new(MAX_TURNS)),
            moved_at: Mutex::new(Instant::now()),
        }
    }

    /// Waits until a request may use a connection. Keep the result for as long as that.
    pub(super) async fn take(&self, limit: Duration) -> Result<Option<OwnedSemaphorePermit>> {
        if let Ok(turn) = Arc::clone(&self.free).try_acquire_owned() {
            return Ok(Some(turn));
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
            let turn = timeout(LONGEST_STALL, &mut queued).await.ok().and_then(Result::ok);
            let mut moved_at = self.moved_at.lock();
            if turn.is_some() || moved_at.elapsed() >= LONGEST_STALL {
                *moved_at = Instant::now();
                return turn;
            }
        }
    }
}
