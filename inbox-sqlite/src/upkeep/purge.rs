//! One step of a purge.

use inbox_core::{ConsumerGroup, Purge, PurgeCursor, Purged, Result};
use rusqlite::types::Value;
use rusqlite::{Connection, Row};

use crate::row::query;
use crate::upkeep::age_in_millis;
use crate::{SqliteInbox, SqliteTable, sql};

/// The id and the group of a record. Other programs may have written values that are not valid here.
type RowKey = (Value, Value);

impl SqliteInbox {
    pub(crate) async fn purge_step(&self, purge: &Purge) -> Result<Purged> {
        const WHAT: &str = "purge old records";
        let asked = purge.clone();
        // With a cursor, the search is short. Under the write lock, purges that run at once then never find the same records.
        let found = if is_continued(purge) {
            None
        } else {
            Some(
                self.read(WHAT, move |table, connection| table.find_old(connection, &asked))
                    .await?,
            )
        };
        let purge = purge.clone();
        self.write(WHAT, move |table, tx| {
            let found = found.map_or_else(|| table.find_old(tx, &purge), Ok)?;
            let (mut keys, cursors): (Vec<RowKey>, Vec<_>) = found.into_iter().unzip();
            // In the order of the table, neighbours go together, and no page leaves the cache before its last change.
            keys.sort_unstable_by(|one, other| id_of(one).cmp(id_of(other)));
            let (removed, step) = (table.delete_old(tx, &purge, &keys)?, purge.step.get());
            let mut purged = Purged::new(removed.into(), cursors.len() == step as usize || removed == step);
            purged.cursor = cursors.last().copied().unwrap_or(purge.cursor);
            Ok(purged)
        })
        .await
    }
}

/// Returns whether the next step begins where this one ends. Otherwise, this one must read past all records that are kept.
const fn is_continued(purge: &Purge) -> bool {
    purge.group.is_some() && purge.follows_cursors
}

impl SqliteTable {
    const fn purge_sql(&self, purge: &Purge) -> &sql::upkeep::Purge {
        match purge.group {
            Some(_) => &self.sql.purge_group,
            None => &self.sql.purge_all,
        }
    }

    /// Returns the next old records, each with the cursor that continues after it.
    fn find_old(&self, connection: &Connection, purge: &Purge) -> rusqlite::Result<Vec<(RowKey, Option<PurgeCursor>)>> {
        let group = purge.group.as_ref().map(ConsumerGroup::as_str);
        let after = group.and(purge.cursor);
        let (time, id) = after.map(|after| (after.time, after.position.to_be_bytes())).unzip();
        let params = (
            group,
            age_in_millis(purge.older_than),
            purge.step.get(),
            time,
            id,
            is_continued(purge),
        );
        query(connection, &self.purge_sql(purge).records, params, |row| {
            Ok((key_of(row)?, cursor_of(row)))
        })
    }

    /// Deletes the records that can be deleted, fills the step with discarded messages, and returns the number of records.
    fn delete_old(&self, tx: &Connection, purge: &Purge, keys: &[RowKey]) -> rusqlite::Result<u32> {
        let age = age_in_millis(purge.older_than);
        let mut statement = tx.prepare_cached(&self.sql.upkeep.delete_old)?;
        let mut delete = |keys: &[RowKey]| -> rusqlite::Result<u32> {
            let delete = |(id, group): &RowKey| Ok(u32::from(statement.execute((id, group, age))? == 1));
            keys.iter().map(delete).sum()
        };
        let removed = delete(keys)?;
        let group = purge.group.as_ref().map(ConsumerGroup::as_str);
        let params = (group, age, purge.step.get() - removed);
        // Their records go with them, because the cursor may have passed those.
        let ended = query(tx, &self.purge_sql(purge).pending, params, key_of)?;
        Ok(removed + delete(&ended)?)
    }
}

fn id_of((id, _): &RowKey) -> &[u8] {
    match id {
        Value::Blob(bytes) => bytes,
        _ => &[],
    }
}

fn key_of(row: &Row<'_>) -> rusqlite::Result<RowKey> {
    Ok((row.get(0)?, row.get(1)?))
}

fn cursor_of(row: &Row<'_>) -> Option<PurgeCursor> {
    Some(PurgeCursor {
        time: row.get(2).ok()?,
        position: u128::from_be_bytes(row.get(0).ok()?),
    })
}
