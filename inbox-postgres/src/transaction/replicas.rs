//! Waits for synchronous standbys.
//!
//! A commit can be visible on the primary before a standby has it: after a restart of the primary, or if someone
//! cancelled its wait. In the second case, `COMMIT` even succeeds, with a warning that drivers hide. A failover would
//! lose such a commit, so the store confirms its commits, its leases, and the records of duplicates.
//!
//! A role that may read the standbys' positions compares them with the primary's, which is proof. Any other role
//! commits an empty transaction, which waits for everything before it, unless that wait is cancelled too.

use inbox_core::store::internal::IDLE_MARGIN;
use inbox_core::{Error, ErrorKind, Result};

use super::idle_limit::lower_by_query;
use crate::connection::{SingleQuery, Spares, columns, rows, run_statements, single_row};
use crate::driver::{Connection, Query};
use crate::schema::catalog::SERVER_START;

/// Whether this session's commits wait for standbys.
pub(crate) const COMMITS_WAIT: &str = "\
(current_setting('synchronous_standby_names') <> '' AND current_setting('synchronous_commit') NOT IN ('off', 'local') \
 AND NOT pg_is_in_recovery())";

/// Whether this role may read the positions of the standbys.
pub(crate) const CAN_READ_STANDBY_LSNS: &str = "pg_has_role('pg_read_all_stats', 'USAGE')";

/// How many standbys a commit waits for: 2 for `ANY 2 (a, b, c)`, and 1 for a plain list.
pub(crate) const REQUIRED_STANDBYS: &str = "\
coalesce(substring(lower(current_setting('synchronous_standby_names')) \
                   FROM '^[[:space:]]*(?:any|first)?[[:space:]]*([0-9]+)[[:space:]]*[(]')::int, 1)";

/// A commit only waits if its transaction has written to the log. The store rolls this back to a savepoint, so readers
/// of logical replication never get it.
const WRITE_TO_WAL: &str = "pg_logical_emit_message(true, 'inbox', '')";

pub(super) const NOT_CONFIRMED: &str =
    "the synchronous standbys have not confirmed the latest commits; check that they are connected";

/// A role that may not see the states of standbys counts all of them. Commits ask the same function. The view
/// `pg_stat_replication` leaves out a sender without a session, such as a provider's background worker.
const STANDBYS: &str = "SELECT count(*) FROM pg_stat_get_wal_senders() WHERE sync_state IS DISTINCT FROM 'async'";

/// Returns an expression that is true if a commit would wait for a standby that is not connected.
pub(crate) fn lacks_standbys() -> String {
    format!("CASE WHEN {COMMITS_WAIT} THEN {REQUIRED_STANDBYS} > ({STANDBYS}) END")
}

/// Returns a block that waits until the standbys have all that is committed, or else makes the next commit wait for it.
///
/// The view `pg_stat_replication` would not show a standby that connects during the transaction.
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

/// Extends statements that end with `COMMIT`, so that they confirm the commit in the same round trip.
pub(crate) fn confirmed(commit: &str) -> String {
    format!(
        "{commit} AND CHAIN; SAVEPOINT confirm; {}; ROLLBACK TO confirm; RELEASE confirm; COMMIT",
        confirmation()
    )
}

columns! { server_row { COMMITS_WAIT, CAN_READ_STANDBY_LSNS, STARTED_AT } }

/// Waits until everything that `conn` has seen of other transactions is as durable as a commit.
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

/// Commits an empty transaction on another connection, which must lead to the same server.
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
