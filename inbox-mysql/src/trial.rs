//! Tries what the store will do later, in transactions that are rolled back.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Message, Pending, PendingMessage, PendingState, Result, Transactions};

use crate::random;
use crate::row::Entry;
use crate::script::{get, parse};
use crate::sql::{Cursor, Statements};
use crate::store::MySqlInbox;
use crate::tx::MySqlTx;

/// Fails unless the user has the privileges that consumers need. Locks and changes nothing.
pub(crate) async fn try_privileges(tx: &mut MySqlTx, sql: &Statements) -> Result<()> {
    // With XA, only a purge deletes records.
    let deletes_records = !tx.session.features.uses_xa;
    tx.script(sql.schema.try_privileges(deletes_records)).await.map(drop)
}

/// Fails with [`ErrorKind::Schema`] if pending messages would be hidden, or get the wrong order.
pub(crate) async fn try_queue(store: &MySqlInbox) -> Result<()> {
    let schema = &store.sql.schema;
    let mut tx = store.begin().await?;
    try_privileges(&mut tx, &store.sql).await?;
    if let Some(view) = tx.script(vec![schema.views()]).await?.rows.pop() {
        let name: &str = parse(&view, 0)?;
        let message = format!("{name} is a view, which can hide rows; use the table itself");
        return Err(Error::new(ErrorKind::Schema, message));
    }
    if !new_message_is_last(store, &mut tx).await? {
        let message = format!(
            "consumers would not find a new message in {}, or not after the older ones; compare its columns position \
             and blocked_key with `setup_sql`, and remove its triggers",
            schema.pending
        );
        return Err(Error::new(ErrorKind::Schema, message));
    }
    store.rollback(tx).await
}

/// Parks a message, and looks for it as a consumer would. Tools that copy tables can drop `AUTO_INCREMENT`, or turn
/// `blocked_key` into a plain column. A trigger can change the row.
async fn new_message_is_last(store: &MySqlInbox, tx: &mut MySqlTx) -> Result<bool> {
    let (sql, key) = (&store.sql, random::key()?);
    let last = tx.script(vec![sql.schema.last_position()]).await?.rows.pop();
    let last: i64 = last.map(|row| get(&row, 0)).transpose()?.unwrap_or_default();
    let (group, ordering_key) = (key.group(), key.id().to_string());
    let searches = vec![
        sql.queue.due(group, PendingState::Waiting, Cursor::default(), 1),
        sql.queue.of_key(group, ordering_key.as_bytes(), last, 1),
    ];
    let mut message = PendingMessage::new(group.clone(), Message::new(key.id(), ""), PendingState::Waiting);
    message.ordering_key = Some(ordering_key);
    Ok(store.park(tx, &message, Duration::ZERO).await? && Entry::select(tx, searches).await?.len() == 2)
}

/// Fails if the user or the tables do not allow purging and listing messages.
pub(crate) async fn try_upkeep(store: &MySqlInbox) -> Result<()> {
    let mut tx = store.begin().await?;
    let mut statements = store.sql.schema.try_privileges(true);
    statements.extend(store.sql.schema.try_indexes());
    tx.script(statements).await?;
    store.rollback(tx).await
}
