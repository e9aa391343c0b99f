//! The readiness check, which verifies that a consumer can start.

use inbox_core::{Result, SchemaVersion};
use sqlx::mysql::MySqlRow;

use super::MySqlInbox;
use crate::claim::find_records;
use crate::connection::script::parse;
use crate::connection::server::Replication;
use crate::schema::fragments::ReadLock;
use crate::schema::{VERSION_COMMENT, unused_key};
use crate::transaction::MySqlTx;

/// Checks the schema version, claims a dummy message and rolls back. Also fails if a privilege is missing, or if
/// commits would block because no replica confirms them.
pub(crate) async fn check_ready(store: &MySqlInbox) -> Result<()> {
    let mut tx = begin_on_current_version(store).await?;
    let key = unused_key()?;
    let _ = store.claims.claim(&mut tx, key.group(), key.id().into()).await?;
    let ids = [key.id().as_uuid()];
    let found = find_records(&mut tx.conn, &store.claims.sql, key.group(), &ids, ReadLock::None).await?;
    tx.script(probe_consumer_privileges(&tx)).await?;
    // `confirm` commits a dummy write, which tests that a replica acknowledges commits. Skip it on a server without
    // replication, where it would only cause a pointless disk write.
    if tx.session.features.replication != Replication::None {
        store.claims.replicas.confirm(&mut tx.conn, found.server_id).await?;
    }
    tx.roll_back().await
}

/// Begins a transaction, and fails if the schema version is not the current one. Missing tables are not an error here:
/// the caller's statements will report them.
pub(crate) async fn begin_on_current_version(store: &MySqlInbox) -> Result<MySqlTx> {
    let mut tx = store.sessions.begin_internal().await?;
    if let Some(version) = read_version(store, &mut tx).await? {
        version.require_current()?;
    }
    Ok(tx)
}

pub(crate) async fn read_version(store: &MySqlInbox, tx: &mut MySqlTx) -> Result<Option<SchemaVersion>> {
    let table = tx.select(store.sessions.schema.version()).await?.pop();
    table.as_ref().map(version_of).transpose()
}

pub(crate) fn version_of(table: &MySqlRow) -> Result<SchemaVersion> {
    let comment: Option<&str> = parse(table, 0)?;
    let number = comment.and_then(|comment| comment.strip_prefix(VERSION_COMMENT)?.parse().ok());
    // The columns can be ahead of the comment. Version 2 never had one, tools that copy tables may drop it, and
    // release 0.2.0 left it at 3 when it migrated a table.
    Ok(SchemaVersion::new(u32::max(number.unwrap_or(0), parse(table, 1)?)))
}

/// Returns statements that fail unless the user has the privileges that consumers need. They lock and change nothing.
pub(crate) fn probe_consumer_privileges(tx: &MySqlTx) -> Vec<String> {
    // To detect a handler's own `COMMIT`, consumers insert marker rows into the records table and delete them again. An
    // XA transaction rejects such a `COMMIT` and needs no markers, so only a purge then needs DELETE on that table.
    let deletes_records = !tx.session.features.uses_xa;
    tx.session.shared.schema.probe_privileges(deletes_records)
}
