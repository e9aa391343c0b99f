//! Stops a statement that a cancelled handler left running. The server doesn't notice a closed connection while it
//! executes a statement, so the transaction would hold its claims until the statement finished.
//!
//! We signal the backend from another connection, which works with every driver and pooler.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::Identity;
use crate::connection::{SingleQuery, Spares};
use crate::driver::Query;

/// How long to let a transaction end on its own before signaling its backend. Nearly all end in time, so a rollback
/// rarely needs a second connection.
const GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Selects backend `$1`, but only while it is still in transaction `$2`. `backend_xid` has only the low 32 bits of the
/// transaction id.
const PROCESS: &str = "pg_stat_activity WHERE pid = $1 AND backend_xid::text = ($2 % 4294967296)::text";

/// Repeatedly cancels whichever statement the transaction is running, except for our own rollback. Runs until the
/// future is dropped.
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

/// Spawns a task that terminates the backend of a closed connection, if it is still in the transaction after the grace
/// period.
pub(crate) fn terminate_later(spares: Arc<Spares>, identity: Identity) {
    let Ok(runtime) = Handle::try_current() else { return };
    runtime.spawn(async move {
        tokio::time::sleep(GRACE_PERIOD).await;
        let terminate = format!("SELECT count(pg_terminate_backend(pid)) FROM {PROCESS}");
        signal(&spares, terminate, identity).await;
    });
}

async fn signal(spares: &Spares, sql: String, identity: Identity) {
    let single = SingleQuery {
        // Switch back to the login role, which may signal its own backends. A role set by a pool hook may not.
        setup: "SET LOCAL SESSION AUTHORIZATION DEFAULT; SET LOCAL ROLE NONE",
        query: Query::unprepared(sql).bind(identity.process).bind(identity.transaction),
        end: "ROLLBACK",
    };
    match spares.interruptions.run(&*spares.pool, single).await {
        Ok(_) => {}
        Err(error) if error.is_retryable() => tracing::debug!(%error, "cannot interrupt a transaction"),
        Err(error) => tracing::warn!(
            code = "postgres_interrupt_failed",
            %error,
            help = "`error` says why PostgreSQL did not stop it. If messages are stuck, find the statement in \
                    `pg_stat_activity`, and end its session with `pg_terminate_backend`, which rolls back its \
                    transaction. See docs/src/runbooks/store-unavailable.md.",
            "could not stop a canceled handler's SQL statement; it keeps its locks until it ends, which can delay \
             messages"
        ),
    }
}
