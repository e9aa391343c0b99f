//! Deletes old records, one page of the index `by_age` after the other.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, ErrorKind, Purge, PurgeCursor, Purged, Result, Transactions};
use sqlx::mysql::MySqlRow;

use crate::script::{get, parse};
use crate::store::{MySqlInbox, repeat_after_conflict};
use crate::tx::MySqlTx;
use crate::unfinished;

/// The time of a cursor that has not reached the records yet. Its position counts the steps.
const BEFORE_RECORDS: i64 = i64::MIN;

/// An old record, as it was read without a lock.
struct Entry {
    cursor: PurgeCursor,
    /// Whether it has no pending message.
    is_free: bool,
}

/// Looks at no more than [`Purge::step`] rows of each table.
pub(crate) async fn step(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    purge: &Purge,
    cursor: Option<PurgeCursor>,
) -> Result<Purged> {
    let after = cursor.filter(|cursor| cursor.time != BEFORE_RECORDS);
    // These come first, because the cursor passes each record only once.
    if after.is_none() && repeat_after_conflict(|| delete_ended(store, group, purge)).await? {
        return Ok(Purged::new(0, true).continued_at(PurgeCursor {
            time: BEFORE_RECORDS,
            position: cursor.map_or(0, |cursor| cursor.position + 1),
        }));
    }
    repeat_after_conflict(|| delete_page(store, group, purge, after)).await
}

/// Deletes discarded messages and leases that are old. Returns whether there may be more.
async fn delete_ended(store: &MySqlInbox, group: &ConsumerGroup, purge: &Purge) -> Result<bool> {
    let (sql, mut tx) = (&store.sql.old, store.begin_own().await?);
    let ended: Vec<Uuid> = tx.script(vec![sql.lock_ended(group, purge)]).await?.ids()?;
    tx.script(sql.delete_pending(group, &ended)).await?;
    store.commit(tx).await?;
    Ok(ended.len() >= purge.step.get() as usize)
}

async fn delete_page(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    purge: &Purge,
    after: Option<PurgeCursor>,
) -> Result<Purged> {
    let mut tx = store.begin_own().await?;
    if tx.session.features.can_write_without_waiting
        && let Some((first, last)) = read_range(store, &mut tx, group, purge, after).await?
    {
        match delete(&mut tx, store.sql.old.delete_range(group, first, last)).await {
            Ok(removed) if removed <= purge.step.get().into() => {
                store.commit(tx).await?;
                return Ok(Purged::new(removed, true).continued_at(last));
            }
            Err(error) if error.kind() != ErrorKind::Busy => return Err(error),
            // A late commit has made the range too large, or a record is locked.
            Ok(_) | Err(_) => store.rollback(tx).await?,
        }
        tx = store.begin_own().await?;
    }

    let page = read_page(store, &mut tx, group, purge, after).await?;
    let removed = delete_unlocked(store, &mut tx, group, purge, &page).await?;
    let purged = if let Some(last) = last_if_full(&page, purge) {
        Purged::new(removed, true).continued_at(last)
    } else {
        // Last, because a witness is needed as long as one of its records exists.
        unfinished::purge(&mut tx, &store.sql.records, purge).await?;
        Purged::new(removed, false)
    };
    store.commit(tx).await?;
    Ok(purged)
}

async fn read_page(
    store: &MySqlInbox,
    tx: &mut MySqlTx,
    group: &ConsumerGroup,
    purge: &Purge,
    after: Option<PurgeCursor>,
) -> Result<Vec<Entry>> {
    let rows = tx.script(vec![store.sql.old.page(group, purge, after)]).await?.rows;
    let entry = |row| {
        Ok(Entry {
            cursor: cursor_of(row)?,
            is_free: parse(row, 2)?,
        })
    };
    rows.iter().map(entry).collect()
}

fn cursor_of(row: &MySqlRow) -> Result<PurgeCursor> {
    Ok(PurgeCursor {
        time: get(row, 1)?,
        position: get::<Uuid>(row, 0)?.as_u128(),
    })
}

fn last_if_full(page: &[Entry], purge: &Purge) -> Option<PurgeCursor> {
    page.get(purge.step.get() as usize - 1).map(|last| last.cursor)
}

/// Returns the ends of a full page that has no record to keep. A range is cheaper to delete than a list of ids.
async fn read_range(
    store: &MySqlInbox,
    tx: &mut MySqlTx,
    group: &ConsumerGroup,
    purge: &Purge,
    after: Option<PurgeCursor>,
) -> Result<Option<(PurgeCursor, PurgeCursor)>> {
    let sql = &store.sql.old;
    let ends = tx.script(sql.ends_of_page(group, purge, after)).await?.rows;
    let [first, last] = &ends[..] else { return Ok(None) };
    let (first, last) = (cursor_of(first)?, cursor_of(last)?);
    let kept = tx.script(vec![sql.any_to_keep(group, first, last)]).await?.rows;
    Ok(kept.is_empty().then_some((first, last)))
}

async fn delete_unlocked(
    store: &MySqlInbox,
    tx: &mut MySqlTx,
    group: &ConsumerGroup,
    purge: &Purge,
    page: &[Entry],
) -> Result<u64> {
    let free = page.iter().filter(|entry| entry.is_free);
    let mut free: Vec<Uuid> = free.map(|entry| Uuid::from_u128(entry.cursor.position)).collect();
    // Neighbours in the table then go together.
    free.sort_unstable();
    // Another purge skips what this one has locked, so it locks only what it will delete.
    let locked: Vec<Uuid> = tx
        .script(store.sql.old.lock_records(group, purge, &free))
        .await?
        .ids()?;
    delete(tx, store.sql.old.delete_records(group, &locked)).await
}

/// Returns the number of deleted rows.
async fn delete(tx: &mut MySqlTx, statements: Vec<String>) -> Result<u64> {
    Ok(tx.script(statements).await?.changed.iter().sum())
}
