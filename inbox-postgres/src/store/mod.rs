//! [`PostgresInbox`]: the store, begin and commit.

use std::error::Error as StdError;
use std::fmt;
use std::panic::RefUnwindSafe;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use inbox_core::store::{UnfinishedEnqueues, internal};
use inbox_core::{
    ConsumerGroup, Delivery, Enqueued, Error, ErrorKind, Key, Lease, Pending, PendingMessage, Result, Transactions,
    async_trait,
};
use parking_lot::Mutex;
#[cfg(feature = "sqlx")]
use sqlx::PgPool;

use crate::bounds::Surveyors;
use crate::caches::backlog::Backlog;
use crate::caches::first_minute::FirstMinutes;
use crate::caches::forecast::Forecast;
use crate::caches::table_size::TableSize;
use crate::connection::one;
use crate::driver::{Cause, Connection, Pool, Query, Row};
use crate::error;
use crate::guard::Guard;
use crate::identity::HAS_STANDBYS;
use crate::idle::ServerLimit;
use crate::interrupt::Interrupter;
use crate::pending::CountStarts;
use crate::spares::Spares;
use crate::sql::{Statements, Step};
use crate::tx::{Opening, PostgresTx};

/// A store that keeps its records in a PostgreSQL table. Cheap to clone.
///
/// `P` is the type of your connection pool, such as sqlx's `PgPool`.
///
/// You can also claim messages in your own transactions and savepoints:
///
/// ```no_run
/// # async fn f() -> Result<(), Box<dyn std::error::Error>> {
/// use inbox_core::{Inbox, MessageId};
/// use inbox_postgres::{PostgresInbox, sqlx};
///
/// let pool = sqlx::PgPool::connect("postgres://localhost/shop").await?;
/// let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing")?;
/// inbox.setup().await?;
///
/// let mut tx = pool.begin().await?;
/// if !inbox.is_duplicate(&mut tx, MessageId::new("order-17")?).await? {
///     sqlx::query("INSERT INTO invoices (cents) VALUES (250)").execute(&mut *tx).await?;
/// }
/// tx.commit().await?;
/// # Ok(()) }
/// ```
///
/// A claim on a connection or a pool does not compile, because it would be committed before the message is processed:
///
/// ```compile_fail,E0277
/// # async fn f(inbox: inbox_core::Inbox<inbox_postgres::PostgresInbox>, id: inbox_core::MessageId,
/// #     mut conn: inbox_postgres::sqlx::PgConnection) {
/// let _ = inbox.try_claim(&mut conn, id).await;
/// # }
/// ```
///
/// ```compile_fail,E0277
/// # async fn f(inbox: inbox_core::Inbox<inbox_postgres::PostgresInbox>, id: inbox_core::MessageId,
/// #     mut pool: inbox_postgres::sqlx::PgPool) {
/// let _ = inbox.try_claim(&mut pool, id).await;
/// # }
/// ```
#[derive(Clone)]
pub struct PostgresInbox<#[cfg(feature = "sqlx")] P = PgPool, #[cfg(not(feature = "sqlx"))] P> {
    pub(crate) pool: P,
    pub(crate) sql: Arc<Statements>,
    pub(crate) shared: Arc<Shared>,
    /// How long a claim waits for another transaction before it returns `InFlight`. `None` if it never does.
    pub(crate) in_flight_after: Option<Duration>,
    pub(crate) longest_wait: Duration,
    pub(crate) prepared: bool,
    /// The guard with which a handler's transaction begins.
    pub(crate) guard: Guard,
}

/// What the clones of a store share.
pub(crate) struct Shared {
    /// The statements at the beginning of a handler's transaction.
    pub(crate) setup: String,
    /// The same for a task of the store itself.
    pub(crate) read_committed: String,
    /// The same for a task that changes pending messages.
    pub(crate) with_indexes: String,
    pub(crate) server_limit: ServerLimit,
    /// Installs the SQL functions, if the application has asked for them.
    pub(crate) functions: Option<Step>,
    /// A statement that repeats the settings of the pool's connections.
    pub(crate) session: OnceLock<String>,
    /// The statements with the schemas in which the pool's connections find the tables.
    pub(crate) qualified: OnceLock<Arc<Statements>>,
    pub(crate) spares: Arc<Spares>,
    pub(crate) has_wakeups: bool,
    pub(crate) backlog: Backlog,
    pub(crate) surveyors: Surveyors,
    pub(crate) count_starts: CountStarts,
    pub(crate) first_minutes: FirstMinutes,
    pub(crate) records_size: TableSize,
    pub(crate) pending_size: TableSize,
    /// Whether the last look at the table of checkpoints has found no obstacle.
    pub(crate) could_read_checkpoints: AtomicBool,
    /// `None` without optimistic batches.
    pub(crate) forecast: Option<Mutex<Forecast>>,
    pub(crate) row_security_warning: Once,
    pub(crate) has_seen_connection_limits: AtomicBool,
}

// Only caches change here, and no answer depends on them. So the auto traits of a store depend only on those of its pool.
impl RefUnwindSafe for Shared {}

impl<P: Pool> PostgresInbox<P> {
    /// Returns the connection pool.
    pub const fn pool(&self) -> &P {
        &self.pool
    }

    pub(crate) fn query<'a>(&self, sql: impl Into<String>) -> Query<'a> {
        Query {
            prepared: self.prepared,
            ..Query::unprepared(sql)
        }
    }

    /// Creates a query on the records of a group.
    pub(crate) fn on_records<'a>(&self, sql: &str, group: &'a ConsumerGroup) -> Query<'a> {
        self.query(self.shared.records_size.mark(sql)).bind(group.as_str())
    }

    /// Creates a query whose first arguments are the group and the id.
    pub(crate) fn keyed<'a>(&self, sql: &str, key: &'a Key) -> Query<'a> {
        self.on_records(sql, key.group()).bind(key.id().as_uuid())
    }

    /// Opens a transaction for a task of the store itself. Each of its statements sees what was committed before.
    pub(crate) async fn begin_read_committed(&self) -> Result<PostgresTx<P>> {
        self.begin_with(&self.shared.read_committed).await
    }

    /// Opens a transaction whose statements read indexes in their order, whatever the statistics say.
    pub(crate) async fn begin_in_index_order(&self) -> Result<PostgresTx<P>> {
        self.begin_with(&self.in_index_order()).await
    }

    /// Returns the setup of such a transaction.
    pub(crate) fn in_index_order(&self) -> String {
        format!("{}; SET LOCAL enable_sort = off", self.shared.with_indexes)
    }

    pub(crate) async fn begin_with(&self, setup: &str) -> Result<PostgresTx<P>> {
        let opening = Opening {
            guard: Guard::NoMessage,
            idle_limit: Some(self.own_idle_limit()),
            server_limit: &self.shared.server_limit,
            setup,
        };
        let begun = PostgresTx::begin(&self.pool, self.interrupter(), opening, None).await;
        Ok(begun.map_err(error::of_begin::<P::Connection>)?.0)
    }

    /// Returns the idle limit for a task of the store itself.
    pub(crate) fn own_idle_limit(&self) -> Duration {
        internal::idle_limit(self, Duration::ZERO)
    }

    async fn begin_for_caller(
        &self,
        idle_limit: Option<Duration>,
        claim: Option<(&ConsumerGroup, Delivery)>,
    ) -> Result<(PostgresTx<P>, bool)> {
        let opening = Opening {
            guard: self.guard,
            idle_limit,
            server_limit: &self.shared.server_limit,
            setup: &self.shared.setup,
        };
        if let (Some((group, delivery)), None) = (claim, self.in_flight_after) {
            let claim = self.sql.claim.with_values(group, delivery);
            match PostgresTx::begin(&self.pool, self.interrupter(), opening, Some(&claim)).await {
                // The claim may have failed. In this case, the inbox gets the error when it claims the message again.
                Err(error) if matches!(P::Connection::cause(&*error), Some(Cause::Server(_))) => {}
                begun => return begun.map_err(error::of_begin::<P::Connection>),
            }
        }
        let begun = PostgresTx::begin(&self.pool, self.interrupter(), opening, None).await;
        begun.map_err(error::of_begin::<P::Connection>)
    }

    /// Runs a query in a separate transaction.
    pub(crate) async fn run(&self, query: Query<'_>) -> Result<Vec<Row>> {
        self.run_with(&self.shared.read_committed, query).await
    }

    pub(crate) async fn run_with(&self, setup: &str, query: Query<'_>) -> Result<Vec<Row>> {
        let mut tx = self.begin_with(setup).await?;
        let rows = tx.rows(query).await?;
        self.commit(tx).await?;
        Ok(rows)
    }

    fn interrupter(&self) -> Interrupter {
        Interrupter {
            spares: Arc::clone(&self.shared.spares),
        }
    }
}

/// Beginning, committing and rolling back take one round trip each. (With SeaORM, beginning takes two.)
#[async_trait]
impl<P: Pool> Transactions for PostgresInbox<P> {
    async fn begin(&self) -> Result<PostgresTx<P>> {
        Ok(self.begin_for_caller(None, None).await?.0)
    }

    async fn begin_with_claim(&self, group: &ConsumerGroup, delivery: Delivery) -> Result<(PostgresTx<P>, bool)> {
        self.begin_for_caller(None, Some((group, delivery))).await
    }

    async fn begin_limited(
        &self,
        idle_limit: Duration,
        claim: Option<(&ConsumerGroup, Delivery)>,
    ) -> Result<(PostgresTx<P>, bool)> {
        self.begin_for_caller(Some(idle_limit), claim).await
    }

    async fn keep_open(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        tx.keep_open().await
    }

    async fn commit(&self, tx: PostgresTx<P>) -> Result<()> {
        if let Err(refusal) = tx.enqueues.check() {
            return self.rollback(tx).await.and(Err(refusal));
        }
        tx.commit().await
    }

    async fn rollback(&self, tx: PostgresTx<P>) -> Result<()> {
        tx.rollback().await
    }

    /// Also fails if the role lacks a privilege that a consumer needs, if the driver does not understand the server's
    /// errors, and while synchronous standbys are missing, because every commit would wait for them.
    async fn ready(&self) -> Result<()> {
        let mut tx = self.begin_read_committed().await?;
        let state = format!("SELECT current_setting('transaction_read_only'), {HAS_STANDBYS}");
        let mut state = one(tx.rows(self.query(state)).await?)?;
        if state.take::<String>(0)? == "on" {
            let message = "the database is read-only; connect to the primary";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        self.require_current_version(&mut tx).await?;
        self.remember_tables(&mut tx).await?;
        let has_standbys = state.take::<i64>(1)? != 0;
        self.try_privileges(&mut tx, has_standbys).await?;
        self.warn_of_row_security(&mut tx).await?;
        if has_standbys {
            self.shared.spares.standbys.confirm(&self.pool, tx.conn()).await?;
        }
        self.warn_of_connection_limits(&mut tx).await;
        tx.rollback().await?;
        self.require_language().await
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error::kind_of::<P::Connection>(error)
    }

    fn is_out_of_space(&self, cause: &(dyn StdError + 'static)) -> bool {
        error::code_of::<P::Connection>(cause).is_some_and(|code| code == error::DISK_FULL)
    }

    async fn finish_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        self.delete_finished(group, leases).await
    }

    fn can_begin_early(&self) -> bool {
        // Declaring the guard takes a snapshot.
        !self.guard.is_declared()
    }

    fn pool_size(&self) -> Option<usize> {
        self.pool.connection_limit()
    }

    fn longest_wait(&self) -> Duration {
        self.longest_wait.max(self.in_flight_after.unwrap_or_default())
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = PostgresTx<P>>> {
        Some(self)
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut PostgresTx<P>) -> Option<&'t mut UnfinishedEnqueues> {
        Some(&mut tx.enqueues)
    }

    /// Takes one round trip for a new message, and two for a duplicate. Waits for another open transaction with the
    /// same message, whatever the wait policy is.
    async fn enqueue(&self, tx: &mut PostgresTx<P>, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.enqueue_batch(tx, &[(message, delay)]).await?.remove(0)
    }

    /// Takes one round trip, and one more if there are duplicates. Waits like [`enqueue`](Self::enqueue).
    ///
    /// A batch of more than 30,000 messages or 16 MB takes more. If two such batches overlap, one can fail with
    /// [`ErrorKind::Conflict`].
    async fn enqueue_batch(
        &self,
        tx: &mut PostgresTx<P>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let (conn, identity) = tx.parts();
        let enqueued = self.enqueue_on(conn, identity, messages).await;
        tx.close_if_broken(enqueued)
    }
}

impl<P> fmt::Debug for PostgresInbox<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresInbox")
            .field("table", &self.sql.names.table)
            .field("in_flight_after", &self.in_flight_after)
            .field("longest_wait", &self.longest_wait)
            .field("prepared", &self.prepared)
            .finish_non_exhaustive()
    }
}
