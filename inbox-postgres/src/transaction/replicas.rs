//! Waits for synchronous standbys.
//!
//! A commit can become visible on the primary before a standby has it, and a failover would then lose it. This happens
//! in two cases:
//!
//! - The primary restarts while the commit is waiting for the standby.
//! - Someone cancels that wait. `COMMIT` then even succeeds, with a warning that drivers hide.
//!
//! The store therefore *confirms* that the standbys have caught up. It does so after it commits a transaction that
//! processes, stores or leases messages, and before it reports a message as a duplicate.
//!
//! If the role can read the standbys' WAL positions, we compare them with the primary's, which is conclusive.
//! Otherwise, we commit a dummy transaction, which waits until all earlier commits have replicated. This fallback is
//! weaker, because its wait can be cancelled too.

use inbox_core::store::internal::IDLE_MARGIN;
use inbox_core::{Error, ErrorKind, Result};

use super::defaults::lower_by_query;
use crate::connection::{SingleQuery, Spares, columns, rows, run_statements, single_row};
use crate::driver::{Connection, Query};
use crate::schema::catalog::SERVER_START;

/// A condition that holds if this session's commits wait for synchronous standbys.
pub(crate) const COMMITS_WAIT: &str = "\
(current_setting('synchronous_standby_names') <> '' AND current_setting('synchronous_commit') NOT IN ('off', 'local') \
 AND NOT pg_is_in_recovery())";

/// A condition that holds if this role can read the standbys' WAL positions.
pub(crate) const CAN_READ_STANDBY_LSNS: &str = "pg_has_role('pg_read_all_stats', 'USAGE')";

/// How many standbys a commit waits for: 2 for `ANY 2 (a, b, c)`, and 1 for a plain list.
pub(crate) const REQUIRED_STANDBYS: &str = "\
coalesce(substring(lower(current_setting('synchronous_standby_names')) \
                   FROM '^[[:space:]]*(?:any|first)?[[:space:]]*([0-9]+)[[:space:]]*[(]')::int, 1)";

/// Writes a dummy WAL record, because a commit only waits for standbys if its transaction has written to the WAL.
/// Callers undo the write with `ROLLBACK TO SAVEPOINT`, so logical replication consumers never see it. The commit still
/// waits.
const WRITE_TO_WAL: &str = "pg_logical_emit_message(true, 'inbox', '')";

pub(super) const NOT_CONFIRMED: &str =
    "the synchronous standbys have not confirmed the latest commits; check that they are connected";

/// Counts the connected synchronous standbys. If the role can't see `sync_state`, every standby is counted.
///
/// We avoid the `pg_stat_replication` view, because it omits WAL senders without a session, such as a hosting
/// provider's background worker.
const STANDBYS: &str = "SELECT count(*) FROM pg_stat_get_wal_senders() WHERE sync_state IS DISTINCT FROM 'async'";

/// Returns an expression that is true if a commit would wait for a standby that is not connected.
pub(crate) fn lacks_standbys() -> String {
    format!("CASE WHEN {COMMITS_WAIT} THEN {REQUIRED_STANDBYS} > ({STANDBYS}) END")
}

/// Returns a `DO` block that polls the standbys' WAL positions until they have everything committed so far. If the role
/// can't read those positions, the block writes a dummy WAL record instead. The caller's next `COMMIT` then does the
/// waiting.
///
/// The block avoids the `pg_stat_replication` view, which wouldn't show a standby that connects during the transaction.
pub(crate) fn confirmation() -> String {
    format!(
        "DO $$ DECLARE target pg_lsn; BEGIN
             IF NOT {COMMITS_WAIT} THEN RETURN; END IF;
             IF NOT {CAN_READ_STANDBY_LSNS} THEN PERFORM {WRITE_TO_WAL}; RETURN; END IF;
             target := pg_current_wal_flush_lsn();
             FOR pause IN 1..75 LOOP -- milliseconds: about three seconds in all
                 IF (SELECT count(*) FROM pg_stat_get_wal_senders()
                     WHERE sync_state IN ('sync', 'quorum') AND flush_lsn >= target) >= {REQUIRED_STANDBYS} THEN RETURN; END IF;
                 PERFORM pg_sleep(pause / 1000.0);
             END LOOP;
             RAISE cannot_connect_now USING MESSAGE = '{NOT_CONFIRMED}';
         END $$"
    )
}

/// Extends `commit`, whose last statement is `COMMIT`, to also wait for the standbys in the same round trip.
pub(crate) fn confirmed(commit: &str) -> String {
    format!(
        "{commit} AND CHAIN; SAVEPOINT confirm; {}; ROLLBACK TO confirm; RELEASE confirm; COMMIT",
        confirmation()
    )
}

columns! { server_row { COMMITS_WAIT, CAN_READ_STANDBY_LSNS, STARTED_AT } }

/// Waits until the synchronous standbys have every commit that `conn` has seen so far.
pub(crate) async fn confirm<C: Connection>(spares: &Spares, conn: &mut C) -> Result<()> {
    let ask = format!("SELECT {COMMITS_WAIT}::text, {CAN_READ_STANDBY_LSNS}::text, {SERVER_START}");
    let mut row = single_row(rows(conn, Query::unprepared(ask)).await?)?;
    let commits_wait = row.take(server_row::COMMITS_WAIT)?;
    match (commits_wait, row.take(server_row::CAN_READ_STANDBY_LSNS)?) {
        (false, _) => Ok(()),
        (true, true) => run_statements(conn, &confirmation()).await,
        (true, false) => commit_on(spares, row.take(server_row::STARTED_AT)?).await,
    }
}

/// Waits until the standbys have all earlier commits, by committing a dummy transaction on a connection outside the
/// pool.
///
/// `server` is the start time of the server that the caller is connected to. Fails if our connection reaches a
/// different server, because a commit there says nothing about the caller's server.
async fn commit_on(spares: &Spares, server: i64) -> Result<()> {
    let setup = format!(
        "{}; SET LOCAL synchronous_commit = on; SET LOCAL lock_timeout = '1s'; SELECT pg_advisory_xact_lock({}); \
         SAVEPOINT confirm; SELECT {WRITE_TO_WAL}; ROLLBACK TO SAVEPOINT confirm",
        lower_by_query(IDLE_MARGIN),
        spares.confirmation_lock
    );
    let single = SingleQuery {
        setup: &setup,
        query: Query::unprepared(format!("SELECT {SERVER_START}")),
        end: "COMMIT",
    };
    let committed = spares.confirmations.run(&*spares.pool, single).await;
    let committed = committed.map_err(|error| Error::new(ErrorKind::Unavailable, NOT_CONFIRMED).with_source(error));
    if single_row(committed?)?.take::<i64>(0)? != server {
        let message = "another server has become the primary during this transaction; run it again";
        return Err(Error::new(ErrorKind::Unavailable, message));
    }
    Ok(())
}
