//! [`Cancels`]: tells a consumer which messages its handlers have cancelled.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::message::Key;

tokio::task_local! {
    static CURRENT: Cancels;
}

/// The messages that the handlers of one transaction have tried to cancel.
///
/// Suppose that one transaction processes the stored messages A and B. It deletes both from the store up front, and
/// then runs their handlers. If A's handler cancels B, the cancellation finds nothing to delete, and B would still run.
/// The consumer therefore checks this list before it runs each handler.
#[doc(hidden)]
#[derive(Debug, Clone, Default)]
pub struct Cancels(Arc<Mutex<Vec<Key>>>);

impl Cancels {
    /// Runs `handler`, and records the key of every message that it tries to cancel.
    pub fn watch<F: Future>(&self, handler: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), handler)
    }

    /// Returns whether any recorded key satisfies `condition`.
    pub fn any(&self, condition: impl FnMut(&Key) -> bool) -> bool {
        self.keys().iter().any(condition)
    }

    /// Records that the running handler tried to cancel the message with `key`. Does nothing outside a handler.
    pub(super) fn record(key: Key) {
        let _ = CURRENT.try_with(|cancels| cancels.keys().push(key));
    }

    fn keys(&self) -> MutexGuard<'_, Vec<Key>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
