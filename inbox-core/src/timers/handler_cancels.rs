//! [`Cancels`]: tells a consumer which messages its handlers have cancelled.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::message::Key;

tokio::task_local! {
    static CURRENT: Cancels;
}

/// The messages that the handlers of one transaction have tried to cancel.
///
/// A transaction settles its whole batch first. So the store no longer finds a message of that batch, although its
/// handler has yet to run.
#[doc(hidden)]
#[derive(Debug, Clone, Default)]
pub struct Cancels(Arc<Mutex<Vec<Key>>>);

impl Cancels {
    /// Runs a handler, and notes its cancels.
    pub fn watch<F: Future>(&self, handler: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), handler)
    }

    /// Returns whether one of them meets a condition.
    pub fn any(&self, condition: impl FnMut(&Key) -> bool) -> bool {
        self.keys().iter().any(condition)
    }

    /// Does nothing outside a handler.
    pub(super) fn record(key: Key) {
        let _ = CURRENT.try_with(|cancels| cancels.keys().push(key));
    }

    fn keys(&self) -> MutexGuard<'_, Vec<Key>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
