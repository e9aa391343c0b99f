//! [`Locks`] on single keys, as in a SQL server.

use std::collections::HashMap;
use std::iter::successors;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use inbox_key_value::{Error, ErrorKind, Result};
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct Locks {
    state: Mutex<State>,
    freed: Notify,
}

#[derive(Default)]
struct State {
    owners_so_far: u64,
    owners: HashMap<Vec<u8>, u64>,
    /// The key for which an owner waits.
    wanted: HashMap<u64, Vec<u8>>,
}

/// The locks of one transaction. Dropping it frees them.
pub(crate) struct Owner(Arc<Locks>, u64);

impl Locks {
    pub(crate) fn new_owner(self: &Arc<Self>) -> Owner {
        let mut state = self.state();
        state.owners_so_far += 1;
        Owner(Arc::clone(self), state.owners_so_far)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Owner {
    pub(crate) fn try_lock(&self, key: &[u8]) -> bool {
        *self.0.state().owners.entry(key.into()).or_insert(self.1) == self.1
    }

    pub(crate) async fn lock(&self, key: &[u8]) -> Result<()> {
        loop {
            let freed = self.0.freed.notified();
            if self.try_lock(key) {
                self.0.state().wanted.remove(&self.1);
                return Ok(());
            }
            if self.closes_a_circle(key) {
                return Err(Error::new(ErrorKind::Conflict, "a deadlock"));
            }
            freed.await;
        }
    }

    /// Notes that this owner waits for the key.
    fn closes_a_circle(&self, key: &[u8]) -> bool {
        let state = &mut *self.0.state();
        state.wanted.insert(self.1, key.into());
        let awaited = successors(state.owners.get(key), |owner| {
            state.owners.get(state.wanted.get(owner)?)
        });
        awaited.take(state.wanted.len()).any(|owner| *owner == self.1)
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.owners.retain(|_, owner| *owner != self.1);
        state.wanted.remove(&self.1);
        self.0.freed.notify_waiters();
    }
}
