//! Catalog queries that may fail, for example on another version of an extension or without a privilege.

use inbox_core::Result;

use crate::connection::rows;
use crate::driver::{Pool, Query, Row};
use crate::transaction::PostgresTx;

/// Runs a query about `subject`, and returns no rows if it fails. A failure rolls `tx` back to its beginning, so call
/// this before the first write. Returns an error only if that rollback fails, which means that the connection is lost.
pub(super) async fn probe<P: Pool>(tx: &mut PostgresTx<P>, subject: &str, sql: &str) -> Result<Vec<Row>> {
    // Bypass `PostgresTx::rows`, which closes the connection after a permission error. Here, that error is harmless.
    match rows(tx.conn(), Query::unprepared(sql)).await {
        Err(error) => {
            tracing::debug!(%error, "cannot check {subject}");
            tx.start_over().await.map(|()| Vec::new())
        }
        found => found,
    }
}
