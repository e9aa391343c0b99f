//! [`StepResults`]: keeps the values returned by the *step*, the closure passed to `Consumer::prepare` that runs before
//! a message's transaction.
//!
//! These values may borrow and need not be `Send`, so they cannot travel with the message through the engine. The
//! message carries only a handle to its value.

use std::convert::Infallible;
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::Notify;

use crate::engine::job::Stepped;

pub(crate) struct StepResults<T> {
    values: Mutex<Slab<Arc<T>>>,
    unused: Arc<Unused>,
}

/// The indexes of the entries in `StepResults::values` that no message refers to any more, and that can be freed.
#[derive(Default)]
struct Unused {
    indexes: Mutex<Vec<usize>>,
    has_grown: Notify,
}

struct Handle {
    index: usize,
    unused: Arc<Unused>,
}

impl<T> StepResults<T> {
    pub(crate) fn new() -> Self {
        Self {
            values: Mutex::default(),
            unused: Arc::default(),
        }
    }

    pub(super) fn insert(&self, value: T) -> Stepped {
        let index = self.values.lock().insert(Arc::new(value));
        let unused = Arc::clone(&self.unused);
        Stepped(Some(Box::new(Handle { index, unused })))
    }

    pub(super) fn get(&self, stepped: &Stepped) -> Option<Arc<T>> {
        let handle: &Handle = stepped.0.as_ref()?.downcast_ref()?;
        self.values.lock().get(handle.index).cloned()
    }

    pub(super) fn drop_unused(&self) {
        let unused = mem::take(&mut *self.unused.indexes.lock());
        for index in unused {
            self.values.lock().remove(index);
        }
    }

    /// Frees each stored value as soon as the message that it was computed for no longer needs it.
    pub(crate) async fn drop_loop(&self) -> Infallible {
        loop {
            self.unused.has_grown.notified().await;
            self.drop_unused();
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.unused.indexes.lock().push(self.index);
        self.unused.has_grown.notify_one();
    }
}
