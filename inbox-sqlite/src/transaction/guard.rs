//! SQLite hooks that reject a handler's `COMMIT` and interrupt statements that run past a deadline.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use rusqlite::Connection;

/// How many SQLite VM instructions run between two deadline checks. This many take less than a millisecond.
const INSTRUCTIONS_PER_CHECK: i32 = 10_000;

/// The state of a connection's transaction, as observed by the commit and rollback hooks.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// No handler has access to the connection, so commits are allowed.
    #[default]
    Closed,
    Open,
    RolledBack,
    /// The handler tried to commit, which would have broken the atomicity of records and effects. The commit hook made
    /// SQLite roll back instead.
    CommitRejected,
}

/// State shared between a connection's SQLite hooks and its transactions. Clones refer to the same state.
#[derive(Debug, Default, Clone)]
pub(crate) struct Hooks(Arc<Mutex<HookState>>);

#[derive(Debug, Default)]
struct HookState {
    state: State,
    deadline: Option<Instant>,
}

// The methods that install hooks take `&mut Connection`, because some rusqlite versions require it. They ignore
// rusqlite's result, because installing a hook only fails on a connection that rusqlite did not open.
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

    /// The commit hook. Returns `true` to make SQLite turn the commit into a rollback.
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
