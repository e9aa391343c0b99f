//! Stops a statement that a cancelled handler left running. The server does not notice a closed connection during a
//! statement, so the transaction would keep its claims until the statement ends.
//!
//! It signals the server process from another connection, which works with every driver and pooler.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::Identity;
use crate::connection::{SingleQuery, Spares};
use crate::driver::Query;

/// How long a transaction gets to end by itself. Nearly all do, and a rollback then needs no second connection.
const GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Selects the process `$1` only while it is in the transaction `$2`. The view omits the high bits of the number.
const PROCESS: &str = "pg_stat_activity WHERE pid = $1 AND backend_xid::text = ($2 % 4294967296)::text";

/// Cancels the transaction's statements, except for its rollback, until the future is dropped.
pub(crate) async fn keep_cancelling(spares: &Spares, identity: Option<Identity>) -> Infallible {
    let Some(identity) = identity else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(GRACE_PERIOD).await;
        let cancel = format!(
            "SELECT count(pg_cancel_backend(pid)) FROM {PROCESS} \
             AND state NOT LIKE 'idle%' AND query NOT LIKE 'ROLLBACK TO SAVEPOINT inbox;%'"
        );
        signal(spares, cancel, identity).await;
    }
}

/// Ends the server process of a closed connection in the background, if it is still in the transaction.
pub(crate) fn terminate_later(spares: Arc<Spares>, identity: Identity) {
    let Ok(runtime) = Handle::try_current() else { return };
    runtime.spawn(async move {
        tokio::time::sleep(GRACE_PERIOD).await;
        let terminate = format!("SELECT count(pg_terminate_backend(pid)) FROM {PROCESS}");
        signal(&spares, terminate, identity).await;
    });
}

async fn signal(spares: &Spares, sql: String, identity: Identity) {
    const PROBLEM: &str = "cannot interrupt a transaction; it keeps its locks until its statement ends";
    let single = SingleQuery {
        // The role that logged in may signal its own processes. A role that a hook of the pool has set may not.
        setup: "SET LOCAL SESSION AUTHORIZATION DEFAULT; SET LOCAL ROLE NONE",
        query: Query::unprepared(sql).bind(identity.process).bind(identity.transaction),
        end: "ROLLBACK",
    };
    match spares.interruptions.run(&*spares.pool, single).await {
        Ok(_) => {}
        Err(error) if error.is_retryable() => tracing::debug!(%error, "{PROBLEM}"),
        Err(error) => tracing::warn!(%error, "{PROBLEM}"),
    }
}
