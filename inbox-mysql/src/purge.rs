//! Deletes old records, one page of the index `by_age` after the other.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Purge, PurgeCursor, Purged, Result, Transactions};

use crate::script::{get, parse};
use crate::store::{MySqlInbox, repeat_after_conflict};
use crate::unfinished;

/// The time of a cursor that has not reached the records yet. Its position counts the steps.
const BEFORE_RECORDS: i64 = i64::MIN;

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
    let (sql, mut tx) = (&store.sql.old, store.begin().await?);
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
    let (sql, mut tx) = (&store.sql.old, store.begin().await?);
    let page = tx.script(vec![sql.page(group, purge, after)]).await?.rows;
    let mut free: Vec<Uuid> = Vec::new();
    for row in &page {
        if parse(row, 2)? {
            free.push(get(row, 0)?);
        }
    }
    // Neighbours in the table then go together.
    free.sort_unstable();
    // Another purge skips what this one has locked, so it locks only what it will delete.
    let locked: Vec<Uuid> = tx.script(sql.lock_records(group, purge, &free)).await?.ids()?;
    let removed = tx
        .script(sql.delete_records(group, &locked))
        .await?
        .changed
        .iter()
        .sum();
    let purged = if let Some(last) = page.get(purge.step.get() as usize - 1) {
        Purged::new(removed, true).continued_at(PurgeCursor {
            time: get(last, 1)?,
            position: get::<Uuid>(last, 0)?.as_u128(),
        })
    } else {
        // Last, because a witness is needed as long as one of its records exists.
        unfinished::purge(&mut tx, &store.sql.records, purge).await?;
        Purged::new(removed, false)
    };
    store.commit(tx).await?;
    Ok(purged)
}
