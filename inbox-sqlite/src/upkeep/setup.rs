//! Recognises the schema version, and migrates older ones in short transactions.

use inbox_core::{Result, SchemaVersion};
use rusqlite::{Connection, TransactionBehavior};

use crate::sql::schema;
use crate::{SqliteTable, error};

/// Completes the message "could not .." if `setup` fails.
pub(crate) const SETUP: &str = "set up the inbox's tables";

const DEAD_LETTERS_PER_STEP: u32 = 500;

/// SQLite reads a whole table when it adds a column, and holds the write lock meanwhile. So `setup` does not do that
/// to a table with this many records.
const LARGE_TABLE: u32 = 100_000;

/// What one transaction of `setup` did.
pub(crate) enum Step {
    /// Moved this many dead letters of version 1.
    Moved(u64),
    /// Migrated this many pending messages of version 2.
    Indexed(u64),
    /// Nothing is left to do.
    Reached(SchemaVersion),
}

impl SqliteTable {
    /// Returns the SQL that creates the tables, or migrates those of an older [`SchemaVersion`]. Use it if another tool
    /// manages your database schema. Run it in one transaction. It can run repeatedly.
    ///
    /// It does not add the column for answers to a table of version 1. If you store an answer, the error has the
    /// statement for that.
    pub fn setup_sql(&self) -> String {
        let names = &self.sql.names;
        [
            schema::create(names),
            self.sql.checkpoints.create.clone(),
            schema::move_dead_letters(names, None),
            schema::finish(names),
        ]
        .join("\n")
    }

    /// Creates the inbox's tables if they do not exist, and migrates those of an older [`SchemaVersion`]. You can call
    /// this at every start, even from several processes at the same time.
    ///
    /// # Errors
    ///
    /// Returns [`Schema`](inbox_core::ErrorKind::Schema) if a table is incompatible or too new, and
    /// [`Busy`](inbox_core::ErrorKind::Busy) if another connection is writing for longer than the busy timeout.
    pub fn setup(&self, connection: &mut Connection) -> Result<()> {
        let mut step = || {
            let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let step = self.setup_step(&tx)?;
            tx.commit().map(|()| step)
        };
        loop {
            if let Step::Reached(version) = step().map_err(|error| error::of_statement(SETUP, error))? {
                return version.require_current();
            }
        }
    }

    pub(crate) fn setup_step(&self, tx: &Connection) -> rusqlite::Result<Step> {
        let names = &self.sql.names;
        let version = self.version(tx)?;
        if let Some(newer) = version.filter(|version| *version > SchemaVersion::CURRENT) {
            return Ok(Step::Reached(newer));
        }
        if self.ensure_usable(tx).is_err() {
            tx.execute_batch(&schema::create(names))?;
            self.ensure_usable(tx)?;
        }
        if version == Some(SchemaVersion::V1) {
            let letters = count(tx, &names.dead_letters, DEAD_LETTERS_PER_STEP)?;
            if letters > 0 {
                tx.execute_batch(&schema::move_dead_letters(names, Some(DEAD_LETTERS_PER_STEP)))?;
                return Ok(Step::Moved(letters.into()));
            }
            let has_answers = tx.prepare(&self.sql.claims.find_answer).is_ok();
            if !has_answers && count(tx, &names.table, LARGE_TABLE)? < LARGE_TABLE {
                tx.execute_batch(&format!("ALTER TABLE {} ADD COLUMN answer BLOB", names.table))?;
            }
        }
        if self.has_wrong_heads(tx, None)? {
            tx.execute_batch(&schema::create(names))?;
        }
        tx.execute_batch(&self.sql.checkpoints.create)?;
        tx.execute_batch(&schema::finish(names))?;
        if version == Some(SchemaVersion::V2) {
            return Ok(Step::Indexed(count(tx, &names.pending, u32::MAX)?.into()));
        }
        Ok(Step::Reached(SchemaVersion::CURRENT))
    }

    pub(crate) fn is_set_up(&self, connection: &Connection) -> rusqlite::Result<bool> {
        Ok(self.version(connection)? == Some(SchemaVersion::CURRENT)
            && self.ensure_usable(connection).is_ok()
            && !self.has_wrong_heads(connection, None)?)
    }

    /// Returns whether rows were written without the triggers. Looks at no more than `limit` messages and heads.
    pub(crate) fn has_wrong_heads(&self, connection: &Connection, limit: Option<u32>) -> rusqlite::Result<bool> {
        let limit = limit.map_or(-1, i64::from);
        connection.query_row(&schema::has_wrong_heads(&self.sql.names), [limit], |row| row.get(0))
    }

    /// Returns the schema version. Versions 1 and 2 did not store it, and are recognised by their tables.
    pub(crate) fn version(&self, connection: &Connection) -> rusqlite::Result<Option<SchemaVersion>> {
        let names = &self.sql.names;
        let stored: Option<u32> = if exists(connection, &names.versions)? {
            connection.query_row(&format!("SELECT max(version) FROM {}", names.versions), [], |row| {
                row.get(0)
            })?
        } else {
            None
        };
        Ok(match stored.map(SchemaVersion::new) {
            Some(newer) if newer > SchemaVersion::CURRENT => Some(newer),
            // A program for version 1 creates this table again if it starts after the migration.
            _ if exists(connection, &names.dead_letters)? => Some(SchemaVersion::V1),
            None if exists(connection, &names.table)? => Some(SchemaVersion::V2),
            stored => stored,
        })
    }

    /// Fails if a table, its unique key or a column is missing, because SQLite then cannot prepare the statements.
    pub(crate) fn ensure_usable(&self, connection: &Connection) -> rusqlite::Result<()> {
        let sql = &self.sql;
        for statement in [
            &sql.claims.claim,
            &sql.pending.park,
            &sql.pending.acquire,
            &sql.take.due_heads,
        ] {
            connection.prepare(statement)?;
        }
        // Without its triggers, `take` would overlook messages. Preparing this statement only looks for the trigger.
        for trigger in schema::TRIGGERS {
            connection.prepare(&format!("EXPLAIN DROP TRIGGER {}", sql.names.of_pending(trigger)))?;
        }
        Ok(())
    }
}

/// Returns whether the table with this quoted name exists.
fn exists(connection: &Connection, table: &str) -> rusqlite::Result<bool> {
    const EXISTS: &str = r#"SELECT 1 FROM sqlite_schema WHERE printf('"%w"', name) = ?1 COLLATE NOCASE"#;
    connection.prepare_cached(EXISTS)?.exists([table])
}

/// Counts the rows of a table, up to `limit`.
fn count(connection: &Connection, table: &str, limit: u32) -> rusqlite::Result<u32> {
    let count = format!("SELECT count(*) FROM (SELECT 1 FROM {table} LIMIT ?1)");
    connection.query_row(&count, [limit], |row| row.get(0))
}
