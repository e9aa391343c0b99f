//! Makes the commits durable that SQLite recovers from its write-ahead log.
//!
//! A process can be killed between writing a commit to the log and syncing it. Connections that are open at that time
//! never see this commit. But if there are none, the next connection recovers it without a sync. Its message would be
//! acknowledged as a duplicate, and a power failure could still undo the effects.
//!
//! So one sync per connection is enough, after its first read. A checkpoint would not do, because other connections can
//! prevent it.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::ErrorKind::{InvalidInput, NotFound, ReadOnlyFilesystem, Unsupported};
use std::sync::{Mutex, PoisonError};

use inbox_core::{Error, ErrorKind, Result};
use rusqlite::{Connection, StatementStatus};

use crate::error;

const WHAT: &str = "sync the write-ahead log";

/// Runs after each sync. An application's connection has no other place for our state than its cache of statements. If
/// the cache drops this one, the log is merely synced again.
const MARKER: &str = "SELECT 'the inbox has synced the log'";

/// The files that a warning has named. An application may open a connection for each request.
static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
const MAX_WARNINGS: usize = 100;

/// Makes all commits durable that the connection can see. It must have read from its database.
pub(crate) fn sync_log_once(connection: &Connection) -> Result<()> {
    let mut marker = connection.prepare_cached(MARKER).map_err(error::could_not(WHAT))?;
    if marker.get_status(StatementStatus::Run) == 0 {
        sync_log(connection)?;
        marker.exists([]).map_err(error::could_not(WHAT))?;
    }
    Ok(())
}

fn sync_log(connection: &Connection) -> Result<()> {
    let database = match connection.path() {
        // It is in memory, or temporary.
        Some("") => return Ok(()),
        Some(database) if !is_non_wal(connection) => database,
        path => {
            warn_once(path.unwrap_or_default());
            return Ok(());
        }
    };
    let path = format!("{database}-wal");
    // Closing a file releases the locks of the whole process on it, but SQLite never locks the log. Windows only syncs a
    // file that is open for writing.
    let log = OpenOptions::new().read(true).write(cfg!(windows)).open(&path);
    match log.and_then(|log| log.sync_data()) {
        Ok(()) => Ok(()),
        // There is no log, or its file system has nothing to sync.
        Err(error) if matches!(error.kind(), NotFound | InvalidInput | ReadOnlyFilesystem | Unsupported) => Ok(()),
        Err(error) => {
            let message = format!("could not {WHAT} {path}: {error}; check the disk, and the permissions of the file");
            Err(Error::new(ErrorKind::Unavailable, message).with_source(error))
        }
    }
}

fn warn_once(path: &str) {
    let is_first = {
        let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
        warned.len() < MAX_WARNINGS && warned.insert(path.to_owned())
    };
    if is_first {
        tracing::warn!(
            path,
            "cannot sync this connection's write-ahead log, so a power failure can undo the effects of a message that \
             was acknowledged; set `PRAGMA journal_mode = wal`, and use a path that is UTF-8"
        );
    }
}

/// The application's authorizer may forbid pragmas, which must not fail its claims.
fn is_non_wal(connection: &Connection) -> bool {
    let mode = connection.query_row("PRAGMA journal_mode", [], |row| row.get::<_, String>(0));
    mode.is_ok_and(|mode| mode != "wal")
}
