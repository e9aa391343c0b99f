//! Reads and changes many pending messages, for operators.

use std::collections::{HashMap, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, KeyQueue, MessageId, PendingChange, PendingMessage, Result, Revision, ScanPage, Scanned,
    Transactions, stored_ordering_key,
};

use super::ordering::Queues;
use crate::script::{get, parse};
use crate::sql::{Statements, bind_key, for_ids, query};
use crate::store::MySqlInbox;
use crate::tx::MySqlTx;
use crate::{error, row};

/// More than the bytes that a repair needs besides the headers and the payload.
const OVERHEAD: usize = 512;

pub(super) async fn scan_pending(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    page: ScanPage<'_>,
) -> Result<Vec<Scanned>> {
    let (sql, mut tx) = (&store.sql.operators, store.begin().await?);
    let has_many = page.after.is_some() || !tx.script(vec![sql.has_many(group, page)]).await?.rows.is_empty();
    let rows = tx.script(vec![sql.scan(group, page, has_many)]).await?.rows;
    store.rollback(tx).await?;
    let scanned = |row| {
        Ok(Scanned {
            pending: row::message(row, group)?,
            is_whole: parse::<i64>(row, 14)? == 1,
            position: get(row, 15)?,
        })
    };
    rows.iter().map(scanned).collect()
}

pub(super) async fn change_batch(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    change: PendingChange,
    messages: &[Revision],
) -> Result<Vec<bool>> {
    let mut tx = store.begin().await?;
    let changed = change_in(&mut tx, &store.sql, group, change, messages).await?;
    store.commit(tx).await?;
    Ok(changed)
}

pub(super) async fn repair(store: &MySqlInbox, repaired: &PendingMessage) -> Result<bool> {
    let (sql, message, mut tx) = (&store.sql, &repaired.message, store.begin().await?);
    let headers = message.headers.to_json();
    let (size, limit) = (
        headers.len() + message.payload.len() + OVERHEAD,
        tx.max_allowed_packet().await?,
    );
    if size > limit {
        return Err(error::too_large("the message with both payloads", size, limit));
    }
    let mut seen = Revision::from(repaired);
    seen.token = Some(message.token);
    let is_retried = change_in(&mut tx, sql, &repaired.group, PendingChange::Retry, &[seen]).await? == [true];
    if is_retried {
        let replace = query(&sql.operators.replace_content)
            .bind(headers.as_bytes())
            .bind(&message.payload[..]);
        tx.change(bind_key(replace, &repaired.key())).await?;
    }
    store.commit(tx).await?;
    Ok(is_retried)
}

pub(super) async fn queues(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    ordering_key: Option<&str>,
    limit: u32,
) -> Result<Vec<KeyQueue>> {
    let select = store
        .sql
        .operators
        .queues(group, ordering_key.map(stored_ordering_key).as_deref(), limit);
    let mut tx = store.begin().await?;
    let rows = tx.script(vec![select]).await?.rows;
    store.rollback(tx).await?;
    let queue = |row| {
        Ok(KeyQueue {
            first: MessageId::from_uuid(get(row, 0)?)?,
            length: parse::<i64>(row, 1)?.unsigned_abs(),
        })
    };
    rows.iter().map(queue).collect()
}

/// Locks the messages, compares them, and changes those that match. Skips those that someone else is changing.
async fn change_in(
    tx: &mut MySqlTx,
    sql: &Statements,
    group: &ConsumerGroup,
    change: PendingChange,
    messages: &[Revision],
) -> Result<Vec<bool>> {
    let ids: Vec<Uuid> = messages.iter().map(|seen| seen.id.as_uuid()).collect();
    let index_of: HashMap<Uuid, usize> = ids.iter().copied().zip(0..).collect();
    let locked = tx.script(for_ids(&ids, |ids| sql.operators.lock(group, ids))).await?;
    let (mut answers, mut matching, mut freed_keys) = (vec![false; ids.len()], Vec::new(), HashSet::new());
    for row in &locked.rows {
        let (id, state): (Uuid, _) = (get(row, 0)?, row::state(row, 1)?);
        if messages[index_of[&id]].matches(state, get(row, 2)?) {
            answers[index_of[&id]] = true;
            matching.push(id);
            if change == PendingChange::Discard {
                freed_keys.extend(get::<Option<Vec<u8>>>(row, 3)?);
            }
        }
    }
    tx.script(for_ids(&matching, |ids| sql.operators.change(group, change, ids)))
        .await?;
    Queues::new(tx, sql, group).hand_over(freed_keys).await?;
    Ok(answers)
}
