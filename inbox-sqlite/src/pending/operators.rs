//! Reads and changes many pending messages, for operators.

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, KeyQueue, MessageId, PendingChange, PendingMessage, PendingState, Result, Revision, ScanPage,
    Scanned,
};
use rusqlite::params;

use crate::SqliteInbox;
use crate::row::{query, read_with_content};

pub(super) async fn scan_pending(
    store: &SqliteInbox,
    group: &ConsumerGroup,
    page: ScanPage<'_>,
) -> Result<Vec<Scanned>> {
    let (group, state) = (group.clone(), page.state.map(PendingState::as_str));
    let (after, limit, whole_below) = (
        page.after.map_or(i64::MIN, |last| last.position),
        page.limit,
        page.whole_below,
    );
    let scan = store.inspect("read the pending messages", move |table, connection| {
        let params = (group.as_str(), state, after, limit, whole_below);
        query(connection, &table.sql.operators.scan, params, |row| {
            Ok(Scanned {
                pending: read_with_content(row, &group)?,
                is_whole: row.get("is_whole")?,
                position: row.get("position")?,
            })
        })
    });
    scan.await
}

pub(super) async fn change_batch(
    store: &SqliteInbox,
    group: &ConsumerGroup,
    change: PendingChange,
    messages: &[Revision],
) -> Result<Vec<bool>> {
    let (group, messages, new_state) = (group.clone(), messages.to_vec(), change.result().as_str());
    let changed = store.write("change the messages", move |table, tx| {
        let mut update = tx.prepare_cached(&table.sql.operators.change)?;
        let change = |seen: &Revision| {
            let params = params![
                group.as_str(),
                seen.id.as_bytes(),
                seen.state.as_str(),
                seen.token,
                new_state
            ];
            Ok(update.execute(params)? == 1)
        };
        messages.iter().map(change).collect()
    });
    changed.await
}

pub(super) async fn repair(store: &SqliteInbox, repaired: &PendingMessage) -> Result<bool> {
    let message = &repaired.message;
    let params = (
        repaired.group.as_str().to_owned(),
        *message.id.as_bytes(),
        repaired.state.as_str(),
        message.token,
        message.headers.to_json(),
        message.payload.clone(),
    );
    store
        .change("repair the message", |sql| &sql.operators.repair, params)
        .await
}

pub(super) async fn queues(
    store: &SqliteInbox,
    group: &ConsumerGroup,
    ordering_key: Option<&str>,
    limit: u32,
) -> Result<Vec<KeyQueue>> {
    let params = (group.as_str().to_owned(), ordering_key.map(str::to_owned), limit);
    let rows = store.inspect("look up blocked ordering keys", move |table, connection| {
        query(connection, &table.sql.operators.queues, params, |row| {
            Ok((row.get(0)?, row.get(1)?))
        })
    });
    let queue = |(first, length): ([u8; 16], i64)| {
        Ok(KeyQueue {
            first: MessageId::from_uuid(Uuid::from_bytes(first))?,
            length: length.unsigned_abs(),
        })
    };
    rows.await?.into_iter().map(queue).collect()
}
