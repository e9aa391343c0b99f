//! Ensures that commits which SQLite recovers from the write-ahead log (WAL) are durable.
//!
//! Without this module, a message could be lost as follows:
//!
//! 1. A process writes a commit to the WAL, and is killed before the fsync.
//! 2. No other connection is open, so the next connection recovers the commit from the WAL, without syncing it.
//!    (Connections that were already open would never see the commit.)
//! 3. The broker redelivers the message. We find its record, and ack the message as a duplicate.
//! 4. A power failure erases the unsynced commit, including the message's effects.
//!
//! We therefore fsync the WAL once per connection, after the connection's first read. Running a WAL checkpoint instead
//! would not be reliable, because other connections can block it.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::ErrorKind::{InvalidInput, NotFound, ReadOnlyFilesystem, Unsupported};
use std::sync::{Mutex, PoisonError};

use inbox_core::{Error, ErrorKind, Result};
use rusqlite::Connection;

use super::once;

const WHAT: &str = "sync the write-ahead log";
const MARKER: &str = "SELECT 'the inbox has synced the log'";

/// The database paths about which we have already warned, or `None` for the warning about non-UTF-8 paths. The set is
/// global, because an application that opens a connection per request would otherwise get a warning per request.
static WARNED: Mutex<BTreeSet<Option<String>>> = Mutex::new(BTreeSet::new());
const MAX_WARNINGS: usize = 100;

/// Fsyncs the WAL once per connection, so that all commits visible to `connection` are durable.
///
/// Call this only after the connection has read from the database. The first read is when SQLite recovers any unsynced
/// commits of a killed process.
pub(crate) fn sync_log_once(connection: &Connection) -> Result<()> {
    once(connection, MARKER, WHAT, || sync_log(connection))
}

fn sync_log(connection: &Connection) -> Result<()> {
    let database = match connection.path() {
        // An in-memory or temporary database has nothing to sync.
        Some("") => return Ok(()),
        // In other journal modes, SQLite commits by deleting or resetting the journal. We cannot sync that step.
        path if is_non_wal(connection) => {
            warn_about_journal_mode(path.unwrap_or_default());
            return Ok(());
        }
        Some(database) => database,
        // rusqlite returns no path if the path is not UTF-8.
        None => {
            warn_about_path();
            return Ok(());
        }
    };
    let path = format!("{database}-wal");
    // Closing a file releases all of the process's POSIX locks on it. That is safe here, because SQLite never locks the
    // WAL file. Windows can only sync a file that is open for writing.
    let log = OpenOptions::new().read(true).write(cfg!(windows)).open(&path);
    match log.and_then(|log| log.sync_data()) {
        Ok(()) => Ok(()),
        // The WAL file does not exist, or its file system does not need or support syncing.
        Err(error) if matches!(error.kind(), NotFound | InvalidInput | ReadOnlyFilesystem | Unsupported) => Ok(()),
        Err(error) => {
            let message = format!("could not {WHAT} {path}: {error}; check the disk, and the permissions of the file");
            Err(Error::new(ErrorKind::Unavailable, message).with_source(error))
        }
    }
}

fn warn_about_journal_mode(path: &str) {
    if is_first_warning(Some(path)) {
        tracing::warn!(
            code = "sqlite_not_in_wal_mode",
            path,
            help = "Run `PRAGMA journal_mode = wal` on the database. This is a precaution, logged once per file.",
            "the SQLite database is not in WAL mode, so a power failure can undo an acknowledged message's effects"
        );
    }
}

fn warn_about_path() {
    if is_first_warning(None) {
        tracing::warn!(
            code = "sqlite_path_not_utf8",
            help = "Move the database to a path that is valid UTF-8. This is a precaution, logged once.",
            "cannot sync SQLite's write-ahead log because its path is not UTF-8; a power failure can undo acknowledged \
             messages' effects"
        );
    }
}

fn is_first_warning(path: Option<&str>) -> bool {
    let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    warned.len() < MAX_WARNINGS && warned.insert(path.map(str::to_owned))
}

/// Returns whether the journal mode is known not to be WAL. Ignores errors, because the application's authorizer
/// callback may forbid pragmas, and that must not make claims fail.
fn is_non_wal(connection: &Connection) -> bool {
    let mode = connection.query_row("PRAGMA journal_mode", [], |row| row.get::<_, String>(0));
    mode.is_ok_and(|mode| mode != "wal")
}
