//! One step of a purge.

use inbox_core::store::internal::purge_in_steps;
use inbox_core::{Purge, PurgeCursor, Purged, Result};
use rusqlite::types::Value;
use rusqlite::{Connection, Row};

use crate::row::query;
use crate::upkeep::age_in_millis;
use crate::{SqliteInbox, SqliteTable};

/// The id of a record. Other programs may have written values that are not valid here.
type RowId = Value;

impl SqliteInbox {
    pub(crate) async fn purge_step(&self, purge: &Purge) -> Result<Purged> {
        let (age, size) = (age_in_millis(purge.older_than), purge.step.get());
        // With a cursor, the search is short. Under the write lock, purges that run at once then never find the same records.
        purge_in_steps(self, purge, |group, after| {
            self.write("purge old records", move |table, tx| {
                let step = Step {
                    group: group.as_str(),
                    age,
                    size,
                };
                let (ids, cursors): (Vec<_>, Vec<_>) = table.find_old(tx, step, after)?.into_iter().unzip();
                let removed = table.delete_old(tx, step, &ids)?;
                let mut purged = Purged::new(removed.into(), cursors.len() == size as usize || removed == size);
                purged.cursor = cursors.last().copied().unwrap_or(after);
                Ok(purged)
            })
        })
        .await
    }
}

#[derive(Clone, Copy)]
struct Step<'g> {
    group: &'g str,
    /// In milliseconds.
    age: i64,
    size: u32,
}

impl SqliteTable {
    /// Returns the next old records, each with the cursor that continues after it.
    fn find_old(
        &self,
        tx: &Connection,
        step: Step<'_>,
        after: Option<PurgeCursor>,
    ) -> rusqlite::Result<Vec<(RowId, Option<PurgeCursor>)>> {
        let (time, id) = after.map(|after| (after.time, after.position.to_be_bytes())).unzip();
        let params = (step.group, step.age, step.size, time, id);
        query(tx, &self.sql.purge.records, params, |row| {
            Ok((row.get(0)?, cursor_of(row)))
        })
    }

    /// Deletes the records that can be deleted, fills the step with discarded messages, and returns the number of records.
    fn delete_old(&self, tx: &Connection, Step { group, age, size }: Step<'_>, ids: &[RowId]) -> rusqlite::Result<u32> {
        let mut statement = tx.prepare_cached(&self.sql.upkeep.delete_old)?;
        let mut delete = |ids: &[RowId]| -> rusqlite::Result<u32> {
            ids.iter()
                .map(|id| Ok(u32::from(statement.execute((id, group, age))? == 1)))
                .sum()
        };
        let removed = delete(ids)?;
        // Their records go with them, because the cursor may have passed those.
        let ended = query(tx, &self.sql.purge.pending, (group, age, size - removed), |row| {
            row.get(0)
        })?;
        Ok(removed + delete(&ended)?)
    }
}

fn cursor_of(row: &Row<'_>) -> Option<PurgeCursor> {
    Some(PurgeCursor {
        time: row.get(1).ok()?,
        position: u128::from_be_bytes(row.get(0).ok()?),
    })
}
