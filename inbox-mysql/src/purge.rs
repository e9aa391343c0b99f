//! Deletes old records, one page of the index `by_age` after the other.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Purge, PurgeCursor, Purged, Result, Transactions};

use crate::script::{get, parse};
use crate::store::{MySqlInbox, repeat_after_conflict};
use crate::unfinished;

pub(crate) async fn step(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    purge: &Purge,
    cursor: Option<PurgeCursor>,
) -> Result<Purged> {
    if cursor.is_none() {
        // First, because the cursor passes each record only once.
        while repeat_after_conflict(|| delete_ended(store, group, purge)).await? {}
    }
    let mut after = cursor;
    loop {
        let page = repeat_after_conflict(|| delete_page(store, group, purge, after)).await?;
        // A caller that ignores cursors would never get past a page of dead letters.
        if cursor.is_some() || page.removed > 0 || !page.more {
            return Ok(page);
        }
        after = page.cursor;
    }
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
    let page = tx.script(vec![sql.lock_page(group, purge, after)]).await?.rows;
    let mut ids = Vec::new();
    for row in &page {
        if parse(row, 2)? {
            ids.push(get(row, 0)?);
        }
    }
    let removed = tx.script(sql.delete_records(group, &ids)).await?.changed.iter().sum();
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
