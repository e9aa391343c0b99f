//! Keeps checkpoints in a table beside the records.

use std::time::{SystemTime, UNIX_EPOCH};

use inbox_core::store::internal::Consequence;
use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, ErrorKind, Health, Key, Result, async_trait,
    from_ticks, to_ticks,
};
use rusqlite::Connection;

use crate::row::query;
use crate::schema::SETUP;
use crate::sql::MILLISECOND;
use crate::{SqliteInbox, SqliteTable};

#[async_trait]
impl Checkpoints for SqliteInbox {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let (group, prefix) = (group.as_str().to_owned(), prefix.to_owned());
        let read = self.read("read the checkpoints", move |table, connection| {
            let sql = &table.sql.checkpoints;
            let rows = query(connection, &sql.read, (group, prefix), |row| {
                Ok((row.get(0)?, row.get(1)?))
            })?;
            let now = connection.prepare_cached(&sql.now)?.query_row([], |row| row.get(0))?;
            let now = from_ticks(now, MILLISECOND).unwrap_or(UNIX_EPOCH);
            Ok(CheckpointRows::new(rows, now, timeline(connection)?))
        });
        let read = read.await?;
        // A message that these rows cover is acknowledged without a commit, which would check this.
        self.files.ensure_in_place()?;
        Ok(read)
    }

    /// Waits in the same queue as the store's transactions, so a busy consumer cannot starve it.
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let [group, name, expected_timeline] = [group.as_str(), swap.name, swap.timeline].map(str::to_owned);
        let [expected, new] = [swap.expected, swap.new].map(|text| text.map(str::to_owned));
        self.write("write a checkpoint", move |table, tx| {
            let sql = &table.sql.checkpoints;
            // Nobody else can write until this transaction ends.
            let current: Option<String> = query(tx, &sql.find, (&group, &name), |row| row.get(0))?.pop();
            if current != expected || timeline(tx)? != expected_timeline {
                return Ok(false);
            }
            match new {
                Some(text) => tx.prepare_cached(&sql.write)?.execute((group, name, text))?,
                None => tx.prepare_cached(&sql.delete)?.execute((group, name))?,
            };
            Ok(true)
        })
        .await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let (key, [from, to]) = (key.clone(), [expected, new].map(|time| to_ticks(time, MILLISECOND)));
        self.write("change the time of a record", move |table, tx| {
            let mut redate = tx.prepare_cached(&table.sql.checkpoints.redate)?;
            let changed = redate.execute((key.group().as_str(), *key.id().as_bytes(), from, to))?;
            Ok((changed == 1).then_some(new))
        })
        .await
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        let group = group.clone();
        self.read("look for a processed message", move |table, connection| {
            connection.query_row(&table.sql.upkeep.has_processed, [group.as_str()], |row| row.get(0))
        })
        .await
    }
}

/// An open database loses commits only if a backup or a dump is restored into it. Both change SQLite's own counter of
/// schema changes.
fn timeline(connection: &Connection) -> rusqlite::Result<String> {
    let changes: i64 = connection.query_row("PRAGMA schema_version", [], |row| row.get(0))?;
    Ok(changes.to_string())
}

impl SqliteTable {
    /// Returns whether the table exists, and has the right columns and key.
    fn has_checkpoints(&self, connection: &Connection) -> bool {
        connection.prepare(&self.sql.checkpoints.write).is_ok()
    }
}

impl SqliteInbox {
    async fn has_checkpoints(&self) -> Result<bool> {
        let look = |table: &SqliteTable, connection: &Connection| Ok(table.has_checkpoints(connection));
        self.read("look for the checkpoints", look).await
    }

    /// Adds the table to a database that has all others. Messages can be processed without it, so a database that cannot
    /// be written now is left as it is.
    pub(crate) async fn add_checkpoints(&self) -> Result<()> {
        if self.has_checkpoints().await? {
            return Ok(());
        }
        let create = |table: &SqliteTable, tx: &Connection| tx.execute_batch(&table.sql.checkpoints.create);
        match self.write(SETUP, create).await {
            Err(error) if matches!(error.kind(), ErrorKind::Denied | ErrorKind::Busy) => Ok(()),
            created => created,
        }
    }

    pub(crate) async fn check_checkpoints(&self, health: &mut Health) -> Result<()> {
        if !self.has_checkpoints().await? {
            health.warning(
                format!(
                    "the table {} is missing or has other columns, so {}",
                    self.table.sql.names.checkpoints,
                    Consequence::NoCheckpoints
                ),
                "call `setup` or run `inbox setup`; if another program's table has this name, rename it first",
            );
        }
        Ok(())
    }
}
