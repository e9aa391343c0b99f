//! Applies and restores the session settings that a connection uses during one of the store's transactions.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::uuid::Uuid;
use sqlx::{AssertSqlSafe, Row, raw_sql};

use super::begin::Sessions;
use super::sql::witness_variables;
use crate::connection::AtLimit;
use crate::connection::server::{Features, Replication};
use crate::schema::quoted;

/// What [`Session::kill`] terminates: only the running statement, or the whole connection.
#[derive(Clone, Copy)]
pub(crate) enum Kill {
    Query,
    Connection,
}

/// The per-transaction state of a connection, used to build the SQL that begins and ends the transaction.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) shared: Arc<Sessions>,
    pub(crate) features: Features,
    /// The name of a `GET_LOCK` lock held by this connection, which lets another connection find and kill it. Fetching
    /// the connection id instead would cost a round trip, and that id would refer to a different connection after a
    /// restart or on another node.
    ///
    /// Also serves as the XA transaction id, or as the id prefix of the transaction's early-commit marker rows.
    pub(crate) lock: Uuid,
    /// Whether to switch back to the pool's database after the transaction, in case a handler has sent `USE`.
    pub(crate) restores_database: bool,
    idle_limit: Option<Duration>,
}

impl Session {
    pub(crate) fn new(shared: &Arc<Sessions>, idle_limit: Option<Duration>) -> Self {
        Self {
            shared: Arc::clone(shared),
            features: Features::default(),
            lock: Uuid::new_v4(),
            restores_database: false,
            idle_limit,
        }
    }

    /// Returns the statements that begin the transaction, and run `first` in it.
    pub(crate) fn begin(&self, first: Option<&str>) -> String {
        let features = self.features;
        let wait = self.shared.longest_wait.as_secs();
        // Setting autocommit to 2 is a deliberate error. It tells us that the server has been restarted with a binary
        // log, which makes XA unsafe.
        let off = if features.uses_xa { "IF(@@log_bin, 2, 0)" } else { "0" };
        // The isolation level applies to the next transaction only. MariaDB and MySQL name the variable differently, so
        // each gets an executable comment. We turn autocommit off so that nothing is stored if a handler ignores a
        // deadlock: its later statements then run in a new, uncommitted transaction.
        let mut sql = format!(
            "SET /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */ = 'READ-COMMITTED', \
                 @inbox_autocommit = @@autocommit, autocommit = {off}, \
                 @inbox_wait = @@innodb_lock_wait_timeout, innodb_lock_wait_timeout = {wait}, \
                 @inbox_table_wait = @@lock_wait_timeout, lock_wait_timeout = {wait}"
        );
        if let Some(limit) = self.idle_limit {
            sql += &features.idle_variables.lower_to(limit);
        }
        if !features.uses_xa {
            sql = format!("{sql}, {}", witness_variables(self.lock));
        }
        if features.has_named_locks {
            sql = format!("{sql}, @inbox_lock = GET_LOCK('{}', 0)", self.lock);
        }
        if features.replication == Replication::Galera {
            // `wsrep_sync_wait` makes START TRANSACTION wait until this node has applied the other nodes' commits.
            sql += ", @inbox_sync = @@wsrep_sync_wait, wsrep_sync_wait = @@wsrep_sync_wait | 1";
        }
        if features.uses_xa {
            sql = format!("{sql}; XA START '{}'", self.lock);
        } else if features.replication == Replication::Galera || first.is_none() {
            // Outside Galera we can skip this if `first` is given, because that statement starts the transaction.
            sql += "; START TRANSACTION";
        }
        // The savepoint disappears when the transaction ends, which lets commit and rollback detect an early end.
        sql + "; SAVEPOINT inbox; " + first.unwrap_or_default()
    }

    /// Returns the statements that commit the transaction.
    pub(crate) fn commit(&self) -> Vec<String> {
        if self.features.uses_xa {
            vec![
                format!("XA END '{}'", self.lock),
                format!("XA COMMIT '{}' ONE PHASE", self.lock),
            ]
        } else {
            vec!["COMMIT".into()]
        }
    }

    /// Returns the statements that roll back the transaction.
    pub(crate) fn rollback(&self) -> String {
        if self.features.uses_xa {
            format!("XA END '{0}'; XA ROLLBACK '{0}'", self.lock)
        } else {
            "ROLLBACK".into()
        }
    }

    /// Returns the statements that restore the connection's original session settings.
    pub(crate) fn restore(&self) -> String {
        let features = self.features;
        let mut sql = "SET autocommit = @inbox_autocommit, innodb_lock_wait_timeout = @inbox_wait, \
                       lock_wait_timeout = @inbox_table_wait"
            .to_owned();
        if self.idle_limit.is_some() {
            sql += &features.idle_variables.restore();
        }
        if features.has_named_locks {
            sql = format!("{sql}, @inbox_lock = RELEASE_LOCK('{}')", self.lock);
        }
        if features.replication == Replication::Galera {
            sql += ", wsrep_sync_wait = @inbox_sync";
        }
        if self.restores_database
            && let Ok(database) = self.shared.database()
        {
            // Send USE while autocommit is still off. With autocommit on, it could make Galera forget that the
            // transaction was aborted (see `SendMode`).
            sql = format!("USE {}; {sql}", quoted(&database.name));
        }
        sql
    }

    /// Kills this session's running statement or its connection, using a second connection. Users need no privilege to
    /// kill their own connections.
    pub(crate) async fn kill(&self, what: Kill) -> sqlx::Result<()> {
        let mut conn = self.shared.connections.acquire_urgently(AtLimit::WaitForPool).await?;
        let find = format!("SELECT IS_USED_LOCK('{}')", self.lock);
        let holder = raw_sql(AssertSqlSafe(find)).fetch_one(&mut *conn).await?;
        let kill = match (holder.try_get_unchecked::<Option<u64>, _>(0)?, what) {
            (None, _) => return Ok(()),
            (Some(id), Kill::Query) => format!("KILL QUERY {id}"),
            (Some(id), Kill::Connection) => format!("KILL CONNECTION {id}"),
        };
        raw_sql(AssertSqlSafe(kill)).execute(&mut *conn).await.map(drop)
    }
}
