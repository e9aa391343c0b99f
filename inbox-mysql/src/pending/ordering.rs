//! The *queue* of an ordering key: its waiting and running messages, in the order in which they were parked.
//!
//! A message may be *marked* with `is_behind` while an earlier message of its queue is **waiting**. The search for due
//! messages then does not read it. Whoever ends that wait, by taking or discarding a message, unmarks the next one. So a
//! handler's transaction never has to lock other messages than its own.
//!
//! The order does not depend on the marks, because each message is compared with its queue before it is taken. A missing
//! mark is set then, and a wrong one is removed by a [sweep](crate::sweep).

use std::collections::{HashMap, HashSet};

use inbox_core::{ConsumerGroup, Key, Result};

use crate::row::Entry;
use crate::sql::{LIST_SIZE, Statements};
use crate::tx::MySqlTx;

/// The first messages of some queues, by ordering key. None of them is empty.
pub(super) type Queues = HashMap<Vec<u8>, Vec<Entry>>;

/// Reads at most `length` messages of each key's queue.
pub(super) async fn queues(
    tx: &mut MySqlTx,
    sql: &Statements,
    group: &ConsumerGroup,
    keys: &[&[u8]],
    length: usize,
) -> Result<Queues> {
    let keys: HashSet<&[u8]> = keys.iter().copied().collect();
    let queries = keys.iter().map(|key| sql.queue.of_key(group, key, 0, length)).collect();
    let mut queues = Queues::new();
    for entry in Entry::select(tx, queries).await? {
        let key = entry.ordering_key.clone().unwrap_or_default();
        queues.entry(key).or_default().push(entry);
    }
    Ok(queues)
}

/// Reads the first message of each key's queue. This is faster than [`queues`] if all of them are empty.
pub(super) async fn first_messages(
    tx: &mut MySqlTx,
    sql: &Statements,
    group: &ConsumerGroup,
    keys: &[&[u8]],
) -> Result<Queues> {
    let any = keys
        .chunks(LIST_SIZE)
        .map(|keys| sql.queue.of_any_key(group, keys))
        .collect();
    if tx.script(any).await?.rows.is_empty() {
        return Ok(Queues::new());
    }
    queues(tx, sql, group, keys, 1).await
}

/// Unmarks the message after one that has left its queue.
pub(super) async fn unmark_next(tx: &mut MySqlTx, sql: &Statements, key: &Key) -> Result<()> {
    let group = key.group();
    let find = sql.queue.find(group, key.id().as_uuid());
    let Some(Entry {
        ordering_key: Some(ordering_key),
        cursor,
        ..
    }) = Entry::select(tx, vec![find]).await?.pop()
    else {
        return Ok(());
    };
    let find_next = sql.queue.of_key(group, &ordering_key, cursor.position, 1);
    let next = Entry::select(tx, vec![find_next]).await?.pop();
    if let Some(next) = next.filter(|next| next.is_behind && next.is_waiting()) {
        tx.script(vec![sql.queue.set_behind(group, next.id, false)]).await?;
    }
    Ok(())
}
