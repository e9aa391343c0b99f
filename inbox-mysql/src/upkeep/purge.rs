//! Deletes old records by paging through the `by_age` index.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, ErrorKind, Purge, PurgeCursor, Purged, Result};
use sqlx::mysql::MySqlRow;

use super::sql::OldRows;
use crate::connection::script::{columns, parse};
use crate::store::MySqlInbox;
use crate::transaction::{MySqlTx, retry_on_conflict, unfinished};

/// A purge deletes old rows from the pending table first, and then records. During the first phase, the cursor's `time`
/// has this value, and its `position` counts the steps.
const BEFORE_RECORDS: i64 = i64::MIN;

/// The index of the "has no pending message" column in a page of records, after the id and the time.
const NOT_PENDING: usize = 2;

/// An old record, as it was read without a lock.
struct OldRecord {
    cursor: PurgeCursor,
    /// Whether the record has no pending message, and so may be deleted.
    not_pending: bool,
}

/// Runs one step of a purge, which examines at most [`Purge::step`] rows of each table.
pub(crate) async fn step(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    purge: &Purge,
    cursor: Option<PurgeCursor>,
) -> Result<Purged> {
    let sql = &OldRows::new(&store.sessions.schema, group, purge);
    let after = cursor.filter(|cursor| cursor.time != BEFORE_RECORDS);
    // Delete old discarded messages and expired leases from the pending table first. The purge keeps any record that
    // still has a row there, and does not come back to it later.
    if after.is_none() && retry_on_conflict(|| delete_ended(store, sql)).await? {
        return Ok(Purged::new(0, true).continued_at(PurgeCursor {
            time: BEFORE_RECORDS,
            position: cursor.map_or(0, |cursor| cursor.position + 1),
        }));
    }
    retry_on_conflict(|| delete_page(store, sql, purge, after)).await
}

/// Deletes old discarded messages and long-expired leases. Returns whether more may remain.
async fn delete_ended(store: &MySqlInbox, sql: &OldRows<'_>) -> Result<bool> {
    let mut tx = store.sessions.begin_internal().await?;
    let ended: Vec<Uuid> = tx.script(vec![sql.lock_ended()]).await?.ids()?;
    tx.script(sql.delete_pending(&ended)).await?;
    tx.commit().await?;
    Ok(ended.len() >= sql.limit as usize)
}

async fn delete_page(
    store: &MySqlInbox,
    sql: &OldRows<'_>,
    purge: &Purge,
    after: Option<PurgeCursor>,
) -> Result<Purged> {
    let mut tx = store.sessions.begin_internal().await?;
    if tx.session.features.can_write_without_waiting
        && let Some((first, last)) = read_range(&mut tx, sql, after).await?
    {
        match delete(&mut tx, sql.delete_range(first, last)).await {
            Ok(removed) if removed <= sql.limit.into() => {
                tx.commit().await?;
                return Ok(Purged::new(removed, true).continued_at(last));
            }
            Err(error) if error.kind() != ErrorKind::Busy => return Err(error),
            // A record is locked, or we deleted more than the step limit because another transaction has committed
            // records into the range since we read it. Fall back to deleting by id.
            Ok(_) | Err(_) => tx.roll_back().await?,
        }
        tx = store.sessions.begin_internal().await?;
    }

    let page = read_page(&mut tx, sql, after).await?;
    let removed = delete_unlocked(&mut tx, sql, &page).await?;
    let purged = if let Some(last) = page.get(sql.limit as usize - 1) {
        Purged::new(removed, true).continued_at(last.cursor)
    } else {
        // This was the last page, so now delete old witnesses (marker rows left behind by a handler's own `COMMIT`).
        // They go last because a witness flags records as possibly incomplete, and must outlive them.
        let witnesses = &store.claims.sql.witnesses;
        let old = witnesses.oldest(purge.older_than, sql.limit);
        unfinished::prune_matching(&mut tx.conn, witnesses, vec![old]).await?;
        Purged::new(removed, false)
    };
    tx.commit().await?;
    Ok(purged)
}

async fn read_page(tx: &mut MySqlTx, sql: &OldRows<'_>, after: Option<PurgeCursor>) -> Result<Vec<OldRecord>> {
    let rows = tx.select(sql.page(after)).await?;
    let entry = |row| {
        Ok(OldRecord {
            cursor: cursor_of(row)?,
            not_pending: parse(row, NOT_PENDING)?,
        })
    };
    rows.iter().map(entry).collect()
}

fn cursor_of(row: &MySqlRow) -> Result<PurgeCursor> {
    let (id, time): (Uuid, i64) = columns(row)?;
    let position = id.as_u128();
    Ok(PurgeCursor { time, position })
}

/// Returns the first and last record of the next page, if the page is full and none of its records has a pending
/// message. Such a page can be deleted as a range, which is cheaper than deleting by id.
async fn read_range(
    tx: &mut MySqlTx,
    sql: &OldRows<'_>,
    after: Option<PurgeCursor>,
) -> Result<Option<(PurgeCursor, PurgeCursor)>> {
    let ends = tx.script(sql.ends_of_page(after)).await?.rows;
    let [first, last] = &ends[..] else { return Ok(None) };
    let first = cursor_of(first)?;
    let last = cursor_of(last)?;
    let kept = tx.select(sql.any_to_keep(first, last)).await?;
    Ok(kept.is_empty().then_some((first, last)))
}

async fn delete_unlocked(tx: &mut MySqlTx, sql: &OldRows<'_>, page: &[OldRecord]) -> Result<u64> {
    let free = page.iter().filter(|entry| entry.not_pending);
    let mut free: Vec<Uuid> = free.map(|entry| Uuid::from_u128(entry.cursor.position)).collect();
    // Sort by primary key, so that each statement touches adjacent rows.
    free.sort_unstable();
    // Lock only the records that we will delete. A concurrent purge skips locked rows, so a record that we locked but
    // kept would be missed by that purge too.
    let locked: Vec<Uuid> = tx.script(sql.lock_records(&free)).await?.ids()?;
    delete(tx, sql.delete_records(&locked)).await
}

/// Returns the number of deleted rows.
async fn delete(tx: &mut MySqlTx, statements: Vec<String>) -> Result<u64> {
    Ok(tx.script(statements).await?.changed.iter().sum())
}
