//! Creates the tables, and migrates older ones in short transactions.

use inbox_core::{Result, SchemaVersion};
use rusqlite::{Connection, TransactionBehavior};

use super::migrations::{self, NEW_COLUMNS};
use crate::connection::{durability, query_value};
use crate::schema::has_column;
use crate::store::{SqliteTable, Statements};
use crate::{checkpoints, error};

/// Completes the error message "could not ..." if `setup` fails.
pub(super) const SETUP: &str = "set up the inbox's tables";

const DEAD_LETTERS_PER_STEP: u32 = 500;

/// The number of records from which a migration no longer adds the `answer` column, which stores handler results.
/// SQLite scans the whole table when adding a column, and holds the write lock while it does.
const LARGE_TABLE: u32 = 100_000;

/// What one transaction of `setup` did.
pub(super) enum Step {
    /// Moved this many dead letters from the schema version 1 table.
    Moved(u64),
    /// Migrated this many pending messages from schema version 2 or 3.
    Indexed(u64),
    /// Nothing is left to do.
    Reached(SchemaVersion),
}

impl SqliteTable {
    /// Returns the SQL that creates the tables or migrates them from an older [`SchemaVersion`]. Use it if another tool
    /// manages your database schema. Run it in one transaction. It does not enable WAL mode, so
    /// [configure the connection](Self) yourself.
    ///
    /// SQLite cannot add a column conditionally, so the script fails with "duplicate column name" if the tables are
    /// already up to date. To check the tables on every startup, call [`setup`](Self::setup) instead.
    ///
    /// A table from schema version 1 lacks the `answer` column, which stores handler results, and the script does not
    /// add it. If you later try to store a result, the error message contains the statement that adds the column.
    pub fn setup_sql(&self) -> String {
        let names = &self.sql.names;
        [
            migrations::tables(names),
            NEW_COLUMNS.map(|column| migrations::add_column(names, column)).concat(),
            migrations::heads(names),
            checkpoints::create_sql(names),
            migrations::move_dead_letters(names, None),
            migrations::finish(names),
        ]
        .join("\n")
    }

    /// Creates the inbox's tables, or migrates them from an older [`SchemaVersion`]. It is safe to call this on every
    /// startup, even from several processes at once.
    ///
    /// SQLite's default settings are not durable. If the connection has them and the tables do not exist yet, this
    /// switches the file to WAL mode, as [`SqliteInbox::open`](crate::SqliteInbox::open) does, unless you have
    /// [accepted](Self::accept_risk) their risk.
    ///
    /// # Errors
    ///
    /// Returns [`UnsafeServer`](inbox_core::ErrorKind::UnsafeServer) if the connection's settings can lose commits,
    /// [`Schema`](inbox_core::ErrorKind::Schema) if a table is incompatible or too new, and
    /// [`Busy`](inbox_core::ErrorKind::Busy) if another connection is writing for longer than the busy timeout.
    pub fn setup(&self, connection: &mut Connection) -> Result<()> {
        // An existing deployment may depend on its journal mode, for example on a network file system or for backups
        // that copy one file, so its operator must decide.
        let is_new = self.sql.version(connection).map_err(error::could_not(SETUP))?.is_none();
        if is_new && self.durability.require(connection).is_err() {
            durability::replace_defaults(connection).map_err(error::could_not(SETUP))?;
        }
        self.durability.require(connection)?;
        // `is_set_up` scans all pending messages, so run it before taking the write lock.
        let is_set_up = is_set_up(&self.sql, connection).map_err(error::could_not(SETUP))?;
        if is_set_up && checkpoints::has_table(connection, &self.sql.names) {
            return Ok(());
        }
        let mut commit_step = || {
            let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let step = step(&self.sql, &tx)?;
            tx.commit().map(|()| step)
        };
        loop {
            if let Step::Reached(version) = commit_step().map_err(error::could_not(SETUP))? {
                return version.require_current();
            }
        }
    }
}

pub(super) fn step(sql: &Statements, tx: &Connection) -> rusqlite::Result<Step> {
    let names = &sql.names;
    let version = sql.version(tx)?;
    if let Some(newer) = version.filter(|version| *version > SchemaVersion::CURRENT) {
        return Ok(Step::Reached(newer));
    }
    if ensure_usable(sql, tx).is_err() {
        tx.execute_batch(&migrations::tables(names))?;
        for column in NEW_COLUMNS {
            if !has_column(tx, &names.pending, column) {
                tx.execute_batch(&migrations::add_column(names, column))?;
            }
        }
        tx.execute_batch(&migrations::heads(names))?;
        ensure_usable(sql, tx)?;
    }
    if version == Some(SchemaVersion::V1) {
        let dead_letters = count(tx, &names.dead_letters, DEAD_LETTERS_PER_STEP)?;
        if dead_letters > 0 {
            tx.execute_batch(&migrations::move_dead_letters(names, Some(DEAD_LETTERS_PER_STEP)))?;
            return Ok(Step::Moved(dead_letters.into()));
        }
        let has_answers = tx.prepare(&sql.claims.find_answer).is_ok();
        if !has_answers && count(tx, &names.table, LARGE_TABLE)? < LARGE_TABLE {
            tx.execute_batch(&format!("ALTER TABLE {} ADD COLUMN answer BLOB", names.table))?;
        }
    }
    if has_wrong_heads(sql, tx, None)? {
        tx.execute_batch(&migrations::heads(names))?;
    }
    tx.execute_batch(&checkpoints::create_sql(names))?;
    tx.execute_batch(&migrations::finish(names))?;
    if matches!(version, Some(SchemaVersion::V2 | SchemaVersion::V3)) {
        return Ok(Step::Indexed(count(tx, &names.pending, u32::MAX)?.into()));
    }
    Ok(Step::Reached(SchemaVersion::CURRENT))
}

pub(super) fn is_set_up(sql: &Statements, connection: &Connection) -> rusqlite::Result<bool> {
    Ok(sql.version(connection)? == Some(SchemaVersion::CURRENT)
        && ensure_usable(sql, connection).is_ok()
        && !has_wrong_heads(sql, connection, None)?)
}

/// Returns whether the heads table is out of sync with the pending table. Examines at most `limit` rows of each.
///
/// The heads table lists the pending messages that are first in line for their ordering key. Triggers maintain it, so
/// it goes out of sync if pending rows are written while the triggers are missing.
pub(super) fn has_wrong_heads(sql: &Statements, connection: &Connection, limit: Option<u32>) -> rusqlite::Result<bool> {
    let limit = limit.map_or(-1, i64::from);
    query_value(connection, &migrations::has_wrong_heads(&sql.names), [limit])
}

/// Fails if a table, unique key, column or trigger is missing. We detect this by preparing statements that need them.
pub(super) fn ensure_usable(sql: &Statements, connection: &Connection) -> rusqlite::Result<()> {
    for statement in [
        &sql.claims.insert,
        &sql.pending.park,
        &sql.pending.acquire,
        &sql.pending.take.due_heads,
    ] {
        connection.prepare(statement)?;
    }
    // Triggers maintain the table from which consumers dequeue, so a missing trigger would hide messages. Preparing
    // `EXPLAIN DROP TRIGGER` fails if the trigger does not exist, and drops nothing.
    for trigger in migrations::TRIGGERS {
        connection.prepare(&format!("EXPLAIN DROP TRIGGER {}", sql.names.of_pending(trigger)))?;
    }
    Ok(())
}

/// Counts the rows of a table, up to `limit`.
fn count(connection: &Connection, table: &str, limit: u32) -> rusqlite::Result<u32> {
    let count = format!("SELECT count(*) FROM (SELECT 1 FROM {table} LIMIT ?1)");
    query_value(connection, &count, [limit])
}
