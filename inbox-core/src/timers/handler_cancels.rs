//! [`Cancels`]: tells a consumer which messages its handlers have cancelled.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::message::Key;

tokio::task_local! {
    static CURRENT: Cancels;
}

/// The messages that the handlers of one transaction have tried to cancel.
///
/// A batch transaction deletes the pending rows of all its messages before it runs any handler. If a handler cancels a
/// later message in the same batch, the store no longer finds that message, so the consumer has to check this list
/// before running it.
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
