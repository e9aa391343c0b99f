//! The settings that a connection has during a transaction of the store.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use inbox_core::uuid::Uuid;
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, MySqlConnection, MySqlPool, Row, raw_sql};

use crate::connections::Connections;
use crate::script::Sending;
use crate::server::{Features, Replication};
use crate::sql::{Qualified, Statements, witness_variables};

/// How often a server with a binary log is asked for its features, because its replication can change at any time.
const FEATURES_LIFETIME: Duration = Duration::from_secs(10);

/// What all transactions of a store share.
pub(crate) struct Sessions {
    pub(crate) connections: Arc<Connections>,
    /// How long a statement waits for a lock, in seconds.
    pub(crate) longest_wait: u64,
    features: Mutex<Option<(Features, Instant)>>,
    sql: Arc<Statements>,
    qualified: OnceLock<Qualified>,
}

impl Sessions {
    pub(crate) fn new(pool: &MySqlPool, sql: Arc<Statements>, longest_wait: u64) -> Self {
        Self {
            connections: Connections::of(pool),
            longest_wait,
            features: Mutex::new(None),
            sql,
            qualified: OnceLock::new(),
        }
    }

    /// Returns the statements for the pool's database, which is known from the first transaction on.
    pub(crate) fn qualified(&self) -> Result<&Qualified> {
        let message = "the pool's connections have no database; name one in the URL";
        self.qualified
            .get()
            .ok_or_else(|| Error::new(ErrorKind::Schema, message))
    }

    /// Asks a connection from the pool for its database, unless that is known. Ignores any but the `expected` one.
    pub(crate) async fn find_database(&self, conn: &mut MySqlConnection, expected: Option<&str>) -> sqlx::Result<()> {
        if self.qualified.get().is_none() {
            let schema = &self.sql.schema;
            for row in raw_sql(AssertSqlSafe(schema.database())).fetch_all(conn).await? {
                if let Some(database) = row.try_get_unchecked::<Option<&str>, _>(0)?
                    && expected.is_none_or(|expected| expected == database)
                {
                    let has_answers = row.try_get_unchecked(1)?;
                    self.qualified
                        .get_or_init(|| Qualified::new(database, schema, has_answers));
                }
            }
        }
        Ok(())
    }

    /// Returns how to send statements in a transaction that may be the caller's, where autocommit is on.
    pub(crate) async fn sending_for_caller(&self, conn: &mut MySqlConnection) -> sqlx::Result<Sending> {
        let known = *self.features.lock();
        let features = match known {
            Some((features, _)) => features,
            None => self.features(conn).await?,
        };
        Ok(match features.replication {
            Replication::Galera => Sending::OneByOne,
            Replication::None | Replication::Async | Replication::SemiSync => Sending::Together,
        })
    }

    pub(crate) fn forget_features(&self) {
        *self.features.lock() = None;
    }

    /// Asks the server for its features, unless they are known.
    pub(crate) async fn features(&self, conn: &mut MySqlConnection) -> sqlx::Result<Features> {
        if let Some((known, read_at)) = *self.features.lock()
            && (!known.replication.can_change() || read_at.elapsed() < FEATURES_LIFETIME)
        {
            return Ok(known);
        }
        let features = Features::detect(conn).await?;
        *self.features.lock() = Some((features, Instant::now()));
        Ok(features)
    }
}

/// What [`Session::kill`] ends.
#[derive(Clone, Copy)]
pub(crate) enum Kill {
    Query,
    Connection,
}

/// The use of a connection by one transaction.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) shared: Arc<Sessions>,
    pub(crate) features: Features,
    /// The name of a lock that the connection holds, by which others can find it. Its id would cost a round trip, and
    /// means another connection after a restart or on another node. It also names an XA transaction, or its witnesses.
    pub(crate) lock: Uuid,
    /// Whether the connection returns to the pool's database afterwards, in case a handler has sent `USE`.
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
        let wait = self.shared.longest_wait;
        // The value 2 is an error, by which the store notices that the server has been restarted with replication.
        let off = if features.uses_xa { "IF(@@log_bin, 2, 0)" } else { "0" };
        // The isolation level applies to the next transaction only. The comments are code for one of the servers,
        // because they have different names for it. Without autocommit, nothing is stored if the handler ignores a
        // deadlock: the server then begins another transaction.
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
            // START TRANSACTION then waits until this node has applied what the others have committed.
            sql += ", @inbox_sync = @@wsrep_sync_wait, wsrep_sync_wait = @@wsrep_sync_wait | 1";
        }
        if features.uses_xa {
            sql = format!("{sql}; XA START '{}'", self.lock);
        } else if features.replication == Replication::Galera || first.is_none() {
            // Otherwise, the first statement starts the transaction.
            sql += "; START TRANSACTION";
        }
        // The savepoint exists as long as the transaction does.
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

    /// Returns the statements that give the connection its own settings back.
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
            && let Ok(qualified) = self.shared.qualified()
        {
            // First, while autocommit is still off: see `Sending`.
            sql = format!("{}; {sql}", qualified.use_database);
        }
        sql
    }

    /// Stops what the server is doing for this session, through another connection. Users may kill their own
    /// connections without a privilege.
    pub(crate) async fn kill(&self, what: Kill) -> sqlx::Result<()> {
        let mut conn = self.shared.connections.acquire_urgently().await?;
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
