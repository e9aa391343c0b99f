//! [`SqliteTx`], an open transaction, and the hooks that notice if a handler ends it.

use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use inbox_core::{EarlyEnd, Key, Result, blocking};
use rusqlite::Connection;
use tokio::sync::OwnedMutexGuard;

use crate::renewals::{Deferred, Renewals};
use crate::{SqliteTable, error};

/// A connection, and what SQLite's hooks have reported since the current transaction began.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) connection: Connection,
    hooks: Arc<Hooks>,
    renewals: Arc<Renewals>,
    /// The renewals of the transaction that is ending, until they are committed.
    unwritten: Deferred,
    first_write: Option<Write>,
    last_commit: Duration,
}

/// A change that shows whether a handler's `COMMIT` succeeded. SQLite calls its hook before it writes to the disk.
#[derive(Debug)]
pub(crate) enum Write {
    Claimed(Key),
    Settled(Key, i64),
}

/// What has happened to the current transaction.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    RolledBack,
    /// After a rollback, the handler tried to commit more. That would have stored effects without their record.
    CommitRefused,
    Committed,
}

#[derive(Debug, Default)]
struct Hooks(Mutex<State>);

impl Hooks {
    fn update(&self, next: impl FnOnce(State) -> State) -> State {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *state = next(*state);
        *state
    }

    fn state(&self) -> State {
        self.update(|state| state)
    }

    /// Returns whether SQLite must roll back instead.
    fn on_commit(&self) -> bool {
        let state = self.update(|state| match state {
            State::Open => State::Committed,
            State::RolledBack => State::CommitRefused,
            other => other,
        });
        state == State::CommitRefused
    }

    fn on_rollback(&self) {
        self.update(|state| match state {
            State::Open => State::RolledBack,
            other => other,
        });
    }
}

impl Session {
    pub(crate) fn new(mut connection: Connection, renewals: Arc<Renewals>) -> Self {
        let hooks = Arc::new(Hooks::default());
        let (commits, rollbacks) = (Arc::clone(&hooks), Arc::clone(&hooks));
        // Some versions of rusqlite need `&mut`. The calls only fail on connections that rusqlite did not open.
        let hooked = &mut connection;
        let _ = hooked.commit_hook(Some(move || commits.on_commit()));
        let _ = hooked.rollback_hook(Some(move || rollbacks.on_rollback()));
        Self {
            connection,
            hooks,
            renewals,
            unwritten: Deferred::new(),
            first_write: None,
            last_commit: Duration::MAX,
        }
    }
}

/// An open transaction of a [`SqliteInbox`](crate::SqliteInbox). Dropping it rolls it back.
///
/// The transaction dereferences to a [`rusqlite::Connection`], through which handlers write their changes. Handlers may
/// run `SAVEPOINT` statements, but not `COMMIT` or `ROLLBACK`. If a handler runs one of these, the inbox returns an
/// error.
///
/// The transaction holds the database's only write lock, so do slow work, such as calling another service, before it
/// begins.
///
/// Pass the transaction to async functions as `&mut SqliteTx`. If you hold a `&SqliteTx` or a statement across an
/// `.await`, the future is not `Send`.
#[derive(Debug)]
pub struct SqliteTx(OwnedMutexGuard<Session>);

impl SqliteTx {
    /// Prepares a transaction on this connection. Call [`begin`](Self::begin) to begin it.
    pub(crate) const fn on(session: OwnedMutexGuard<Session>) -> Self {
        Self(session)
    }

    /// Begins the transaction. Fails immediately if another connection holds the write lock.
    pub(crate) fn begin(&self) -> rusqlite::Result<()> {
        if !self.is_autocommit() {
            self.execute_batch("ROLLBACK")?; // the rollback of the previous transaction failed
        }
        // A handler may have changed the timeout. SQLite must not wait itself, because that would block the async
        // runtime.
        self.busy_timeout(Duration::ZERO)?;
        // In a deferred transaction, writing fails if another connection has written in the meantime.
        self.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
        self.0.hooks.update(|_| State::Open);
        Ok(())
    }

    /// Commits the transaction. Does this on the current thread if the disk is fast, because switching threads takes up
    /// to half a millisecond.
    pub(crate) async fn commit(self, table: &SqliteTable) -> Result<()> {
        if let Some(end) = self.early_end(table) {
            return Err(error::ended().with_early_end(end));
        }
        if self.0.last_commit < Duration::from_millis(5) {
            self.commit_here()
        } else {
            blocking(|| self.commit_here()).await
        }
    }

    fn commit_here(mut self) -> Result<()> {
        self.0.unwritten = self.0.renewals.close();
        self.write_renewals()
            .map_err(|error| error::of_statement("renew leases", error))?;
        let start = Instant::now();
        self.prepare_cached("COMMIT")
            .and_then(|mut commit| commit.execute([]))
            .map_err(error::of_commit)?;
        self.0.last_commit = start.elapsed();
        self.0.unwritten.clear();
        Ok(())
    }

    /// Rolls back the transaction. Fails if the handler has already committed, because those changes can no longer be
    /// rolled back.
    pub(crate) fn rollback(self, table: &SqliteTable) -> Result<()> {
        // Dropping `self` rolls back the rest.
        match self.early_end(table) {
            // After some errors, SQLite rolls back by itself. That is an ordinary failure.
            Some(end) if self.0.hooks.state() != State::RolledBack => Err(error::ended().with_early_end(end)),
            _ => Ok(()),
        }
    }

    /// Returns what is stored if the transaction has already ended.
    fn early_end(&self, table: &SqliteTable) -> Option<EarlyEnd> {
        match self.0.hooks.state() {
            State::Open if !self.is_autocommit() => None,
            State::Open | State::RolledBack | State::CommitRefused => Some(EarlyEnd::RolledBack),
            State::Committed if !self.has_first_write(table) => Some(EarlyEnd::RolledBack),
            State::Committed if self.is_autocommit() => Some(EarlyEnd::Committed),
            State::Committed => Some(EarlyEnd::PartlyCommitted),
        }
    }

    /// Remembers a change, unless this transaction has already made one.
    pub(crate) fn note(&mut self, write: impl FnOnce() -> Write) {
        self.0.first_write.get_or_insert_with(write);
    }

    fn has_first_write(&self, table: &SqliteTable) -> bool {
        match &self.0.first_write {
            None => true,
            Some(Write::Claimed(key)) => table.record(self, key.group(), key.id()).is_ok(),
            Some(Write::Settled(key, token)) => matches!(table.is_held(self, key, *token), Ok(false)),
        }
    }

    fn write_renewals(&self) -> rusqlite::Result<()> {
        for (lease, millis) in &self.0.unwritten {
            self.0.renewals.write(self, lease, *millis)?;
        }
        Ok(())
    }

    /// Rolls back, and then commits only the renewals.
    fn commit_renewals(&self) -> rusqlite::Result<()> {
        self.begin()?;
        self.write_renewals()?;
        self.execute_batch("COMMIT")
    }
}

impl Deref for SqliteTx {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0.connection
    }
}

impl Drop for SqliteTx {
    fn drop(&mut self) {
        self.0.first_write = None;
        let deferred = self.0.renewals.close();
        self.0.unwritten.extend(deferred);
        if !self.0.unwritten.is_empty() {
            // If this fails, the leases may be lost. Their holders then cannot settle the messages.
            let _ = self.commit_renewals();
            self.0.unwritten.clear();
        }
        if !self.is_autocommit() {
            // If this fails, the next `begin` tries again.
            let _ = self.execute_batch("ROLLBACK");
        }
    }
}
