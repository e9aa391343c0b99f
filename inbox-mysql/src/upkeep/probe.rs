//! Probes that exercise the store's statements in a transaction that the caller rolls back.

use std::time::Duration;

use inbox_core::store::internal::write_test_message;
use inbox_core::{Error, ErrorKind, Key, Message, Pending, PendingMessage, PendingState, Result};

use crate::connection::script::{self, get};
use crate::pending::sql::queue::{Cursor, Source};
use crate::schema::{Schema, unused_key};
use crate::store::MySqlInbox;
use crate::store::ready::probe_consumer_privileges;
use crate::transaction::MySqlTx;
use crate::{checkpoints, error};

/// Claims a test message, stores it as pending, and returns its key. Fails before writing anything if an inbox table is
/// not InnoDB, because the write could not be rolled back.
pub(crate) async fn probe_claims(store: &MySqlInbox, tx: &mut MySqlTx, non_innodb_tables: &[String]) -> Result<Key> {
    let schema = &store.sessions.schema;
    for table in [&schema.table, &schema.pending] {
        if non_innodb_tables.contains(table) {
            let message = format!("the table {table} cannot roll back; run ALTER TABLE {table} ENGINE = InnoDB");
            return Err(Error::new(ErrorKind::Schema, message));
        }
    }
    let record = write_test_message(store, tx).await?;
    tx.script(vec![schema.probe_locks()]).await?;
    Ok(record)
}

/// Fails with [`ErrorKind::Schema`] if consumers would miss pending messages or see them in the wrong order.
pub(crate) async fn probe_queue(store: &MySqlInbox, tx: &mut MySqlTx, view: Option<&str>) -> Result<()> {
    let schema = &store.sessions.schema;
    if let Some(name) = view {
        let message = format!("{name} is a view, which can hide rows; use the table itself");
        return Err(Error::new(ErrorKind::Schema, message));
    }
    if !new_message_is_last(store, tx).await? {
        let message = format!(
            "consumers would not find a new message in {}, or not after the older ones; compare its columns position, \
             blocked_key and due_lane with `setup_sql`, and remove its triggers",
            schema.pending
        );
        return Err(Error::new(ErrorKind::Schema, message));
    }
    Ok(())
}

/// Stores a test message, and checks that a consumer's queries find it after all existing messages.
///
/// This catches a trigger that modifies the row. It also catches a badly copied table, in which `position` has lost its
/// `AUTO_INCREMENT` or `blocked_key` or `due_lane` is no longer a generated column.
async fn new_message_is_last(store: &MySqlInbox, tx: &mut MySqlTx) -> Result<bool> {
    let sql = &store.pending.sql;
    let key = unused_key()?;
    // The privilege probes return no rows, so they can share a request with the position query.
    let mut statements = probe_consumer_privileges(tx);
    statements.push(store.sessions.schema.last_position());
    let last = tx.script(statements).await?.rows.pop();
    let last: i64 = last.map(|row| get(&row, 0)).transpose()?.unwrap_or_default();
    let group = key.group();
    let ordering_key = key.id().to_string();
    let searches = vec![
        sql.due(group, Source::waiting(&ordering_key, 1), Cursor::default(), 1),
        sql.of_key(group, ordering_key.as_bytes(), last, 1),
    ];
    let mut message = PendingMessage::new(group.clone(), Message::new(key.id(), ""), PendingState::Waiting);
    message.lane.clone_from(&ordering_key);
    message.ordering_key = Some(ordering_key);
    let parked = store.park_batch(tx, &[(&message, Duration::ZERO)]).await?;
    Ok(parked == [true] && tx.script(searches).await?.rows.len() == 2)
}

/// Fails if a privilege or an index needed for purging or listing messages is missing.
pub(crate) async fn probe_upkeep(store: &MySqlInbox, tx: &mut MySqlTx) -> Result<()> {
    let mut statements = store.sessions.schema.probe_privileges(true);
    statements.extend(store.sessions.schema.probe_indexes());
    tx.script(statements).await.map(drop)
}

/// Fails unless the user can read and change the checkpoints.
pub(crate) async fn probe_checkpoints(tx: &mut MySqlTx, schema: &Schema) -> Result<()> {
    let mut statements = vec![checkpoints::sql::timeline(schema, tx.session.features.replication)];
    statements.extend(checkpoints::sql::probe_privileges(schema));
    let result = script::try_run(&mut tx.conn, statements).await.map(drop);
    result.map_err(|error| error::of_checkpoints(error, &schema.checkpoints))
}
