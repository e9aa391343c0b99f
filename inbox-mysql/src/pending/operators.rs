//! Reads and changes many pending messages, for operators.

use std::collections::{HashMap, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, KeyQueue, MessageId, PendingChange, PendingMessage, PendingState, Result, Revision, ScanPage,
    Scanned, Transactions, stored_ordering_key,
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
    let (sql, mut tx) = (&store.sql.operators, store.begin_own().await?);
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
    let mut tx = store.begin_own().await?;
    let changed = change_in(&mut tx, &store.sql, group, change, messages).await?;
    store.commit(tx).await?;
    Ok(changed)
}

pub(super) async fn repair(store: &MySqlInbox, repaired: &PendingMessage) -> Result<bool> {
    let (sql, message, mut tx) = (&store.sql, &repaired.message, store.begin_own().await?);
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
    let mut tx = store.begin_own().await?;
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

/// Locks the messages, compares them, and changes those that match.
async fn change_in(
    tx: &mut MySqlTx,
    sql: &Statements,
    group: &ConsumerGroup,
    change: PendingChange,
    messages: &[Revision],
) -> Result<Vec<bool>> {
    let matching = lock_matching(tx, sql, group, messages).await?;
    let ids: Vec<Uuid> = matching.iter().map(|message| message.id).collect();
    tx.script(for_ids(&ids, |ids| sql.operators.change(group, change, ids)))
        .await?;
    if change == PendingChange::Discard {
        let freed_keys: HashSet<_> = matching.into_iter().filter_map(|message| message.blocked_key).collect();
        Queues::new(tx, sql, group).hand_over(freed_keys).await?;
    }
    let changed: HashSet<Uuid> = ids.into_iter().collect();
    let answers = messages.iter().map(|seen| changed.contains(&seen.id.as_uuid()));
    Ok(answers.collect())
}

/// Locks and returns the messages that are still as the operator saw them.
async fn lock_matching(
    tx: &mut MySqlTx,
    sql: &Statements,
    group: &ConsumerGroup,
    messages: &[Revision],
) -> Result<Vec<Current>> {
    let sql = &sql.operators;
    let revisions: HashMap<Uuid, &Revision> = messages.iter().map(|seen| (seen.id.as_uuid(), seen)).collect();
    let matches = |message: &Current| revisions[&message.id].matches(message.state, message.token);
    let mut ids: Vec<Uuid> = revisions.keys().copied().collect();
    ids.sort_unstable();

    let mut locked = Current::select(tx, for_ids(&ids, |ids| sql.lock_free(group, ids))).await?;
    let locked_ids: HashSet<Uuid> = locked.iter().map(|message| message.id).collect();
    ids.retain(|id| !locked_ids.contains(id));

    // Whoever holds a lock may change nothing, so a lock is no reason to give up. A handler's message does not match.
    let mut busy = Current::select(tx, for_ids(&ids, |ids| sql.read(group, ids))).await?;
    busy.retain(matches);
    let locks = busy.iter().map(|message| sql.lock(group, message.id));
    locked.extend(Current::select(tx, locks.collect()).await?);

    locked.retain(matches);
    Ok(locked)
}

/// What a change needs to know of a stored message.
struct Current {
    id: Uuid,
    state: PendingState,
    token: i64,
    blocked_key: Option<Vec<u8>>,
}

impl Current {
    async fn select(tx: &mut MySqlTx, statements: Vec<String>) -> Result<Vec<Self>> {
        let read = |row| {
            Ok(Self {
                id: get(row, 0)?,
                state: row::state(row, 1)?,
                token: get(row, 2)?,
                blocked_key: get(row, 3)?,
            })
        };
        tx.script(statements).await?.rows.iter().map(read).collect()
    }
}
