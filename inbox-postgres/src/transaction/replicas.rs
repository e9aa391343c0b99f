//! Waits for synchronous standbys.
//!
//! A commit can be visible on the primary before a standby has it: after a restart of the primary, or if someone
//! cancelled its wait. In the second case, `COMMIT` even succeeds, with a warning that drivers hide. A failover would
//! lose such a commit, so the store confirms its commits and the records of duplicates.
//!
//! A role that may read the standbys' positions compares them with the primary's, which is proof. Any other role
//! commits an empty transaction, which waits for everything before it, unless that wait is cancelled too.

use inbox_core::store::internal::IDLE_MARGIN;
use inbox_core::uuid::Uuid;
use inbox_core::{Error, ErrorKind, Result};

use crate::any_pool::AnyPool;
use crate::connection::{Errand, one, rows};
use crate::driver::{Connection, Query};
use crate::spare::Spare;
use crate::{error, idle};

/// Whether this session's commits wait for standbys.
pub(crate) const COMMITS_WAIT: &str = "\
(current_setting('synchronous_standby_names') <> '' AND current_setting('synchronous_commit') NOT IN ('off', 'local') \
 AND NOT pg_is_in_recovery())";

/// Whether this role may read the positions of the standbys.
pub(crate) const SEES_POSITIONS: &str = "pg_has_role('pg_read_all_stats', 'USAGE')";

/// How many standbys a commit waits for: 2 for `ANY 2 (a, b, c)`, and 1 for a plain list.
pub(crate) const REQUIRED: &str = "\
coalesce(substring(lower(current_setting('synchronous_standby_names')) \
                   FROM '^[[:space:]]*(?:any|first)?[[:space:]]*([0-9]+)[[:space:]]*[(]')::int, 1)";

/// A commit only waits if its transaction has written to the log. The store rolls this back to a savepoint, so readers
/// of logical replication never get it.
const WRITE_TO_LOG: &str = "pg_logical_emit_message(true, 'inbox', '')";

/// Distinguishes a server from the one that replaced it.
pub(crate) const SERVER: &str = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";

const NOT_CONFIRMED: &str =
    "the synchronous standbys have not confirmed the latest commits; check that they are connected";

/// Returns a block that waits until the standbys have all that is committed, or else makes the next commit wait for it.
///
/// The view `pg_stat_replication` would not show a standby that connects during the transaction.
pub(crate) fn confirmation() -> String {
    format!(
        "DO $$ DECLARE target pg_lsn; BEGIN
             IF NOT {COMMITS_WAIT} THEN RETURN; END IF;
             IF NOT {SEES_POSITIONS} THEN PERFORM {WRITE_TO_LOG}; RETURN; END IF;
             target := pg_current_wal_flush_lsn();
             FOR pause IN 1..75 LOOP -- milliseconds: about three seconds in all
                 IF (SELECT count(*) FROM pg_stat_get_wal_senders()
                     WHERE sync_state IN ('sync', 'quorum') AND flush_lsn >= target) >= {REQUIRED} THEN RETURN; END IF;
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

/// Confirms what an open transaction has read.
pub(crate) struct Standbys {
    spare: Spare,
    /// The key of an advisory lock. A waiting commit keeps its server process even if the client gives up, so each
    /// pool has only one at a time.
    lock: i64,
}

impl Standbys {
    pub(crate) fn new() -> Self {
        Self {
            spare: Spare::default(),
            lock: Uuid::new_v4().as_u64_pair().0.cast_signed(),
        }
    }

    /// Waits until everything that `conn` has seen of other transactions is as durable as a commit.
    pub(crate) async fn confirm<C: Connection>(&self, pool: &dyn AnyPool, conn: &mut C) -> Result<()> {
        let ask = format!("SELECT {COMMITS_WAIT}::text, {SEES_POSITIONS}::text, {SERVER}");
        let mut row = one(rows(conn, Query::unprepared(ask)).await?)?;
        let (commits_wait, sees_positions) = (row.take(0)?, row.take(1)?);
        match (commits_wait, sees_positions) {
            (false, _) => Ok(()),
            (true, true) => conn.run(&confirmation()).await.map_err(error::of_statement::<C>),
            (true, false) => self.commit_on(pool, row.take(2)?).await,
        }
    }

    /// Commits an empty transaction on another connection, which must lead to the same server.
    async fn commit_on(&self, pool: &dyn AnyPool, server: i64) -> Result<()> {
        let setup = format!(
            "{}; SET LOCAL synchronous_commit = on; SET LOCAL lock_timeout = '1s'; SELECT pg_advisory_xact_lock({}); \
             SAVEPOINT confirm; SELECT {WRITE_TO_LOG}; ROLLBACK TO SAVEPOINT confirm",
            idle::lower_by_query(IDLE_MARGIN),
            self.lock
        );
        let errand = Errand {
            setup: &setup,
            query: Query::unprepared(format!("SELECT {SERVER}")),
            end: "COMMIT",
        };
        let committed = self.spare.run(pool, errand).await;
        let committed = committed.map_err(|error| Error::new(ErrorKind::Unavailable, NOT_CONFIRMED).with_source(error));
        if one(committed?)?.take::<i64>(0)? != server {
            let message = "another server has become the primary during this transaction; run it again";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }
}
