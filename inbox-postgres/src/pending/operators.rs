//! Reads and changes many pending messages, for operators.

use std::collections::HashSet;

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, KeyQueue, MessageId, PendingChange, PendingMessage, Result, Revision, ScanPage, Scanned,
    Transactions,
};

use super::row::{read, stored_key, ticks};
use crate::connection::one;
use crate::driver::{Pool, Row};
use crate::store::PostgresInbox;

pub(super) async fn scan_pending<P: Pool>(
    store: &PostgresInbox<P>,
    group: &ConsumerGroup,
    page: ScanPage<'_>,
) -> Result<Vec<Scanned>> {
    let (time, id) = page.after.map_or((0, Uuid::nil()), |last| {
        (ticks(last.pending.created_at), last.pending.message.id.as_uuid())
    });
    let scan = store
        .on_pending(&store.sql.operators.scan, group)
        .bind(page.state.map(|state| state.as_str().to_owned()))
        .bind(time)
        .bind(id)
        .bind(i64::from(page.limit))
        .bind(i64::from(page.whole_below));
    let scanned = |mut row: Row| {
        Ok(Scanned {
            is_whole: row.take::<i64>(14)? == 1,
            pending: read(row, group)?,
            position: 0,
        })
    };
    store.inspect_page(scan).await?.into_iter().map(scanned).collect()
}

pub(super) async fn change_batch<P: Pool>(
    store: &PostgresInbox<P>,
    group: &ConsumerGroup,
    change: PendingChange,
    messages: &[Revision],
) -> Result<Vec<bool>> {
    let sql = &store.sql.operators;
    let ids: Vec<Uuid> = messages.iter().map(|seen| seen.id.as_uuid()).collect();
    // Drivers only have to support arrays of ids and of texts.
    let texts = |text: fn(&Revision) -> String| messages.iter().map(text).collect::<Vec<_>>();
    let update = store
        .on_pending(&sql.change, group)
        .bind(ids.clone())
        .bind(texts(|seen| seen.state.as_str().into()))
        .bind(texts(|seen| {
            seen.token.map(|token| token.to_string()).unwrap_or_default()
        }))
        .bind(change.result().as_str());
    let setup = format!("{}; {}", store.shared.with_indexes, sql.take_turn);
    let mut tx = store.begin_with(&setup).await?;
    let changed: Vec<Uuid> = one(tx.rows(update).await?)?.take(0)?;
    if change == PendingChange::Discard && !changed.is_empty() {
        tx.rows(store.on_pending(&sql.unblock, group).bind(changed.clone()))
            .await?;
    }
    store.commit(tx).await?;
    let changed: HashSet<Uuid> = changed.into_iter().collect();
    Ok(ids.iter().map(|id| changed.contains(id)).collect())
}

pub(super) async fn repair<P: Pool>(store: &PostgresInbox<P>, repaired: &PendingMessage) -> Result<bool> {
    let (key, message) = (repaired.key(), &repaired.message);
    let repair = store
        .on_message(&store.sql.operators.repair, &key)
        .bind(repaired.state.as_str())
        .bind(message.token)
        .bind(message.headers.to_json())
        .bind(&message.payload[..]);
    store.change(repair).await
}

pub(super) async fn queues<P: Pool>(
    store: &PostgresInbox<P>,
    group: &ConsumerGroup,
    ordering_key: Option<&str>,
    limit: u32,
) -> Result<Vec<KeyQueue>> {
    let queues = store
        .on_pending(&store.sql.operators.queues, group)
        .bind(ordering_key.map(stored_key))
        .bind(i64::from(limit));
    let queue = |mut row: Row| {
        Ok(KeyQueue {
            first: MessageId::from_uuid(row.take(0)?)?,
            length: row.take::<i64>(1)?.unsigned_abs(),
        })
    };
    store.inspect(queues).await?.into_iter().map(queue).collect()
}
