//! [`RunningRequests`], the requests that this process is handling.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use inbox_core::MessageId;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tracing::Instrument;

/// The requests in flight in this process, by message id. A duplicate waits here for the original instead of tying up a
/// database connection.
#[derive(Debug, Default)]
pub(crate) struct RunningRequests(Mutex<HashMap<MessageId, watch::Receiver<Stage>>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The request is claiming its id in the store, which reveals whether it was already processed.
    Claiming,
    /// The handler is running.
    Handling,
    /// The response is stored, so duplicates can fetch it concurrently instead of waiting for each other.
    Stored,
}

impl RunningRequests {
    /// Registers a request as running. If a request with this id is already running, waits until its response is
    /// stored, allowing at most `max_wait` for its handler.
    ///
    /// Returns `None` if the other request is still running after that, or ended without a stored response.
    pub(crate) async fn begin(self: &Arc<Self>, id: MessageId, max_wait: Duration) -> Option<RunGuard> {
        let (stage, first) = watch::channel(Stage::Claiming);
        let mut first = match self.lock().entry(id) {
            Entry::Occupied(first) => first.get().clone(),
            Entry::Vacant(entry) => {
                entry.insert(first);
                let running = Some((Arc::clone(self), id));
                return Some(RunGuard { running, stage });
            }
        };
        // Wait out the other request's claim regardless of `max_wait`: that request may itself be a duplicate whose
        // response is already stored. A claim is usually fast, and is bounded by the layer's timeout.
        let _ = first.wait_for(|stage| *stage >= Stage::Handling).await;
        let stored = first.wait_for(|stage| *stage == Stage::Stored);
        let is_stored = matches!(tokio::time::timeout(max_wait, stored).await, Ok(Ok(_)));
        is_stored.then_some(RunGuard { running: None, stage })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<MessageId, watch::Receiver<Stage>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tracks a running request, and removes it from [`RunningRequests`] when dropped.
pub(crate) struct RunGuard {
    /// The entry to remove on drop. `None` if the response is already stored, in which case this request was never
    /// registered because duplicates need not wait for it.
    running: Option<(Arc<RunningRequests>, MessageId)>,
    stage: watch::Sender<Stage>,
}

impl RunGuard {
    pub(crate) fn set_stage(&self, stage: Stage) {
        self.stage.send_replace(stage);
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        if let Some((running, id)) = &self.running {
            running.lock().remove(id);
        }
    }
}

/// A future that finishes in a background task if it is dropped early, which happens when the client disconnects.
///
/// If we cancelled the request instead, PostgreSQL and MySQL would keep executing its last statement while the pool
/// opens a replacement connection. Clients that disconnect early could then exhaust the database's connections.
pub(crate) struct DetachOnDrop<T: Send + 'static> {
    /// Taken out during `poll`, so that `drop` does not spawn a future that has panicked.
    future: Option<Pin<Box<dyn Future<Output = T> + Send>>>,
}

impl<T: Send + 'static> DetachOnDrop<T> {
    pub(crate) fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        let future = Some(Box::pin(future) as _);
        Self { future }
    }
}

impl<T: Send + 'static> Future for DetachOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Some(mut future) = self.future.take() else {
            unreachable!("polled after its end");
        };
        let result = future.as_mut().poll(cx);
        if result.is_pending() {
            self.future = Some(future);
        }
        result
    }
}

impl<T: Send + 'static> Drop for DetachOnDrop<T> {
    fn drop(&mut self) {
        if let (Some(future), Ok(runtime)) = (self.future.take(), Handle::try_current()) {
            runtime.spawn(future.in_current_span());
        }
    }
}
