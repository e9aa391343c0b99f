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
    /// A random id for the transaction, with these uses:
    ///
    /// - It names a `GET_LOCK` lock that this connection holds, so that another connection can find this one and kill
    ///   it. Fetching the connection id instead would cost a round trip. That id could also refer to a different
    ///   connection after a restart or on another node.
    /// - With XA, it is the XA transaction id.
    /// - Without XA, it is the id prefix of the marker rows that detect a handler's own `COMMIT`.
    pub(crate) lock: Uuid,
    /// The named locks that show which pending messages are [running](super::running) in this transaction.
    pub(super) running: Vec<Uuid>,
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
            running: Vec::new(),
            restores_database: false,
            idle_limit,
        }
    }

    /// Returns the statements that begin the transaction, and run `first` in it.
    pub(crate) fn begin(&self, first: Option<&str>) -> String {
        let features = self.features;
        let wait = self.shared.longest_wait.as_secs();
        // We use XA only on a server without a binary log. With one, a crash can leave XA transactions holding their
        // locks. If the server has since been restarted with a binary log, this sets autocommit to the invalid value 2,
        // so that the begin fails and we detect the server's features again.
        let off = if features.uses_xa { "IF(@@log_bin, 2, 0)" } else { "0" };
        // Turn autocommit off in case a handler ignores a deadlock. The deadlock ends our transaction, and the
        // handler's later statements would otherwise each commit.
        //
        // The isolation level applies to the next transaction only. Its variable has two names: only MariaDB executes
        // the `/*M! */` comment, and only MySQL executes the `/*!80000 */` comment.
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
            // Autocommit is off, so the `first` statement would start the transaction by itself. We need an explicit
            // start only if there is no such statement, or on Galera.
            sql += "; START TRANSACTION";
        }
        // A savepoint disappears when its transaction ends. If this one is missing when we commit or roll back, we know
        // that a handler or the server has already ended the transaction.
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
            let locks = self.running.iter().chain([&self.lock]);
            sql.extend(locks.map(|lock| format!(", @inbox_lock = RELEASE_LOCK('{lock}')")));
        }
        if features.replication == Replication::Galera {
            sql += ", wsrep_sync_wait = @inbox_sync";
        }
        if self.restores_database
            && let Ok(database) = self.shared.database()
        {
            // Send USE before turning autocommit back on. Galera may have aborted the transaction without telling us
            // yet, and an autocommitted USE could make it forget to report the abort (see `SendMode`).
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
