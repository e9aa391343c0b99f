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

/// The requests that this process is handling. A repeated request waits here for the first one, so that it does not
/// occupy a connection to the database.
#[derive(Debug, Default)]
pub(crate) struct RunningRequests(Mutex<HashMap<MessageId, watch::Receiver<Stage>>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The store is looking for an earlier request with the same id.
    Claiming,
    /// The handler is running.
    Handling,
    /// The response is stored, so repeated requests no longer need to wait for each other.
    Stored,
}

impl RunningRequests {
    /// Begins a request. If another one with this id is running, waits until its response is stored, but not longer
    /// than `max_wait` for its handler. Returns `None` if it is then still running, or has failed.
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
        // Until then, the response may already be stored. This usually takes a moment, and at most the time limit.
        let _ = first.wait_for(|stage| *stage >= Stage::Handling).await;
        let stored = first.wait_for(|stage| *stage == Stage::Stored);
        let is_stored = matches!(tokio::time::timeout(max_wait, stored).await, Ok(Ok(_)));
        is_stored.then_some(RunGuard { running: None, stage })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<MessageId, watch::Receiver<Stage>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A running request. It ends when this is dropped.
pub(crate) struct RunGuard {
    /// `None` if the response is known to be stored, so that others need not wait for this request.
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

/// Handles a request. If the client closes the connection, this is dropped, and the work continues in the background.
///
/// Otherwise, PostgreSQL and MySQL would still run the last statement, while the pool opens another connection. Clients
/// that do not wait for their responses could then use up all connections of the server.
pub(crate) struct DetachOnDrop<T: Send + 'static> {
    /// `None` while it is polled, so that it does not continue after a panic.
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
