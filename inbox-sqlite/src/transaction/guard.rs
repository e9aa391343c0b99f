//! The hooks with which SQLite refuses a handler's `COMMIT`, and stops a statement that takes too long.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use rusqlite::Connection;

/// How many instructions of a statement run between two looks at the clock: less than a millisecond's work.
const INSTRUCTIONS_PER_CHECK: i32 = 10_000;

/// What has happened to a connection's transaction.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// Only the store uses the connection, so commits are allowed.
    #[default]
    Closed,
    Open,
    RolledBack,
    /// The handler tried to commit, which would have separated effects from records. SQLite rolled back instead.
    CommitRejected,
}

/// What a connection's hooks and its transactions tell each other. Clones share it.
#[derive(Debug, Default, Clone)]
pub(crate) struct Hooks(Arc<Mutex<HookState>>);

#[derive(Debug, Default)]
struct HookState {
    state: State,
    deadline: Option<Instant>,
}

// Some versions of rusqlite need `&mut` to set a hook. That only fails on connections that rusqlite did not open.
impl Hooks {
    pub(crate) fn watch_transaction_end(&self, connection: &mut Connection) {
        let commits = self.clone();
        let rollbacks = self.clone();
        let _ = connection.commit_hook(Some(move || commits.reject_commit()));
        let _ = connection.rollback_hook(Some(move || rollbacks.note_rollback()));
    }

    pub(crate) fn watch_deadline(&self, connection: &mut Connection) {
        let hooks = self.clone();
        let is_late = move || hooks.lock().deadline.is_some_and(|deadline| deadline <= Instant::now());
        let _ = connection.progress_handler(INSTRUCTIONS_PER_CHECK, Some(is_late));
    }

    pub(crate) fn state(&self) -> State {
        self.lock().state
    }

    pub(crate) fn open(&self) {
        self.lock().state = State::Open;
    }

    /// Allows commits again, and removes the deadline.
    pub(crate) fn close(&self) {
        *self.lock() = HookState::default();
    }

    pub(crate) fn set_deadline(&self, deadline: Option<Instant>) {
        self.lock().deadline = deadline;
    }

    /// Returns whether SQLite must roll back instead.
    fn reject_commit(&self) -> bool {
        let state = &mut self.lock().state;
        if *state != State::Closed {
            *state = State::CommitRejected;
        }
        *state == State::CommitRejected
    }

    fn note_rollback(&self) {
        let state = &mut self.lock().state;
        if *state == State::Open {
            *state = State::RolledBack;
        }
    }

    fn lock(&self) -> MutexGuard<'_, HookState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
