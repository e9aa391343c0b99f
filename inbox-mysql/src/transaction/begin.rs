//! Begins transactions, and provides helpers for the store's internal transactions.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::store::internal::IDLE_MARGIN;
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use sqlx::mysql::MySqlRow;
use sqlx::pool::PoolConnection;
use sqlx::{AssertSqlSafe, Connection, MySql, MySqlConnection, MySqlPool, Row};

use super::markers::EarlyCommitMarkers;
use super::session::Session;
use super::sql::WitnessSql;
use super::unfinished::RecordTimes;
use super::{MySqlTx, State};
use crate::connection::script;
use crate::connection::server::Features;
use crate::connection::{AtLimit, Connections};
use crate::error;
use crate::schema::Schema;
use crate::schema::fragments::MySqlQuery;

/// How long to cache the detected features of a server with a binary log, where semi-synchronous replication can be
/// turned on or off at any time.
const FEATURES_TTL: Duration = Duration::from_secs(10);

/// The maximum number of times that an internal transaction is retried after a conflict.
const MAX_CONFLICT_RETRIES: u64 = 10;

/// The database that the pool connects to. The statements here use qualified table names, because they may run after a
/// handler has sent `USE`.
pub(crate) struct Database {
    pub(super) name: String,
    pub(super) witnesses: WitnessSql,
    pub(crate) schema: Schema,
    /// Whether the records table has an `answer` column. A table created by another application may not.
    pub(crate) has_answers: bool,
}

/// State shared by all of a store's transactions.
pub(crate) struct Sessions {
    pub(crate) connections: Arc<Connections>,
    /// The lock wait timeout, always a whole number of seconds.
    pub(crate) longest_wait: Duration,
    features: Mutex<Option<(Features, Instant)>>,
    pub(crate) schema: Schema,
    database: OnceLock<Database>,
}

impl Sessions {
    pub(crate) fn new(pool: &MySqlPool, schema: Schema, longest_wait: Duration) -> Self {
        Self {
            connections: Connections::for_pool(pool),
            longest_wait,
            features: Mutex::new(None),
            schema,
            database: OnceLock::new(),
        }
    }

    pub(crate) async fn acquire(&self) -> Result<PoolConnection<MySql>> {
        self.connections.pool.acquire().await.map_err(error::of_begin)
    }

    pub(crate) async fn begin(self: &Arc<Self>, idle_limit: Option<Duration>) -> Result<MySqlTx> {
        let mut tx = MySqlTx::prepare(self, self.acquire().await?, idle_limit).await?;
        tx.start(None).await?;
        Ok(tx)
    }

    /// Begins a transaction for the store's own work, with an idle timeout slightly longer than the lock wait timeout.
    pub(crate) async fn begin_internal(self: &Arc<Self>) -> Result<MySqlTx> {
        Box::pin(self.begin(Some(self.longest_wait + IDLE_MARGIN))).await
    }

    /// Like [`begin_internal`](Self::begin_internal), but uses a spare connection if handlers have exhausted the pool.
    pub(crate) async fn begin_urgently(self: &Arc<Self>) -> Result<MySqlTx> {
        self.begin_urgently_or(AtLimit::WaitForPool).await
    }

    pub(super) async fn begin_urgently_or(self: &Arc<Self>, at_limit: AtLimit) -> Result<MySqlTx> {
        let conn = self
            .connections
            .acquire_urgently(at_limit)
            .await
            .map_err(error::of_begin)?;
        let mut tx = MySqlTx::prepare(self, conn, Some(self.longest_wait + IDLE_MARGIN)).await?;
        tx.start(None).await?;
        Ok(tx)
    }

    /// Runs a query in a separate transaction.
    pub(crate) async fn read(self: &Arc<Self>, query: MySqlQuery) -> Result<Vec<MySqlRow>> {
        let mut tx = self.begin_internal().await?;
        let rows = tx.rows(query).await?;
        tx.roll_back().await?;
        Ok(rows)
    }

    /// Like [`read`](Self::read), for a query that is not prepared.
    pub(crate) async fn read_text(self: &Arc<Self>, query: String) -> Result<Vec<MySqlRow>> {
        let mut tx = self.begin_internal().await?;
        let rows = tx.select(query).await?;
        tx.roll_back().await?;
        Ok(rows)
    }

    /// Returns the pool's database, which is detected when the first transaction begins.
    pub(crate) fn database(&self) -> Result<&Database> {
        let message = "the pool's connections have no database; name one in the URL";
        self.database
            .get()
            .ok_or_else(|| Error::new(ErrorKind::Schema, message))
    }

    /// Caches the current database of `conn` as the pool's database, unless one is already cached.
    async fn find_database(&self, conn: &mut MySqlConnection) -> sqlx::Result<()> {
        if self.database.get().is_none()
            && let Some(row) = script::try_run(conn, vec![self.schema.database()]).await?.rows.pop()
            && let Some(name) = row.try_get_unchecked::<Option<String>, _>(0)?
        {
            let has_answers = row.try_get_unchecked(1)?;
            let schema = self.schema.in_database(&name);
            self.database.get_or_init(|| Database {
                name,
                witnesses: WitnessSql::new(&schema),
                schema,
                has_answers,
            });
        }
        Ok(())
    }

    /// Returns the server's features for a call in a transaction that may belong to the application. Such calls depend
    /// on no feature that can change, so an expired value will do.
    pub(crate) async fn features_for_caller(&self, conn: &mut MySqlConnection) -> Result<Features> {
        let known = *self.features.lock();
        match known {
            Some((features, _)) => Ok(features),
            None => self.features(conn).await.map_err(error::of_statement),
        }
    }

    /// Returns the server's features, and queries the server if they are not cached or the cached value has expired.
    async fn features(&self, conn: &mut MySqlConnection) -> sqlx::Result<Features> {
        if let Some((known, read_at)) = *self.features.lock()
            && (!known.replication.can_change() || read_at.elapsed() < FEATURES_TTL)
        {
            return Ok(known);
        }
        let features = Features::detect(conn).await?;
        *self.features.lock() = Some((features, Instant::now()));
        Ok(features)
    }
}

/// Runs a transaction that involves no handler, and retries it with a short backoff after a conflict.
///
/// Cluster nodes do not see each other's locks. Where a transaction would block or skip a locked row on a single
/// server, it fails with a conflict on a cluster.
pub(crate) async fn retry_on_conflict<T, F>(transaction: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    for backoff_ms in 0..MAX_CONFLICT_RETRIES {
        match transaction().await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(backoff_ms)).await;
    }
    transaction().await
}

impl MySqlTx {
    /// Wraps a connection and detects the server's features and database. Call [`start`](Self::start) next to begin the
    /// transaction.
    pub(crate) async fn prepare(
        sessions: &Arc<Sessions>,
        conn: PoolConnection<MySql>,
        idle_limit: Option<Duration>,
    ) -> Result<Self> {
        let mut tx = Self {
            session: Session::new(sessions, idle_limit),
            conn,
            written: HashMap::new(),
            markers: None,
            unfinished: RecordTimes::new(),
            enqueues: UnfinishedEnqueues::default(),
            state: State::Open,
        };
        // Query the server only after `tx` owns the connection, so that a cancellation closes the connection.
        tx.session.features = sessions.features(&mut tx.conn).await.map_err(error::of_begin)?;
        let found = sessions.find_database(&mut tx.conn).await;
        found.map_err(error::of_begin)?;
        tx.markers = (!tx.session.features.uses_xa).then(|| EarlyCommitMarkers::new(tx.session.lock));
        Ok(tx)
    }

    /// Begins the transaction, and runs the `claim` SQL in the same request. Returns `false` if the claim hit an
    /// existing record. The transaction is open in either case.
    pub(crate) async fn start(&mut self, claim: Option<&str>) -> Result<bool> {
        let begin = self.session.begin(claim);
        let mut guard = self.conn.begin_with(AssertSqlSafe(begin)).await;
        let is_new = !matches!(&guard, Err(error) if error::is_duplicate(error));
        if !is_new {
            drop(guard);
            guard = self.conn.begin_with("SAVEPOINT inbox").await;
        }
        if guard.as_ref().is_err_and(error::is_xa_unsupported) {
            *self.session.shared.features.lock() = None;
        }
        // `begin_with` has told sqlx that a transaction is open, so a handler's `begin` will create a savepoint.
        //
        // Forget sqlx's guard, because dropping it would roll back. `MySqlTx` does the cleanup instead: unlike a sqlx
        // transaction, it never returns a connection to the pool in an unknown state.
        std::mem::forget(guard.map_err(error::of_begin)?);
        Ok(is_new)
    }
}
