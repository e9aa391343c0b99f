//! [`Database`]: begins the transactions of handlers, and those for the store's own tasks.

use std::panic::RefUnwindSafe;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::{BoxError, Result};

use super::idle_limit::ServerLimit;
use super::{Chain, Guard, Identity, NO_STATEMENT, PostgresTx};
use crate::connection::{Borrowed, Spares};
use crate::driver::{Connection, Pool, Query, Row};
use crate::error;
use crate::schema::Names;

/// Settings for transactions that change pending messages. A backlog grows faster than the table's statistics follow,
/// and reading indexes in their order is right at every size.
const PLAN_WITH_INDEXES: &str = "\
SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off; \
SET LOCAL plan_cache_mode = force_generic_plan";

/// A pool, with all that a store needs to run transactions on it.
#[derive(Clone)]
pub(crate) struct Database<P> {
    pub(crate) pool: P,
    pub(crate) spares: Arc<Spares>,
    pub(crate) names: Arc<Names>,
    pub(crate) setups: Arc<Setups>,
    /// The guard with which a handler's transaction begins.
    pub(crate) guard: Guard,
    /// The idle limit for a task of the store itself.
    pub(crate) own_idle_limit: Duration,
    pub(crate) prepared: bool,
    pub(crate) chains_transactions: bool,
}

/// The statements after `BEGIN`. Each of the texts sets the savepoint `inbox`.
pub(crate) struct Setups {
    for_handlers: String,
    /// For a task of the store itself. Each of its statements sees what was committed before.
    pub(crate) read_committed: String,
    /// For such a task that changes pending messages.
    pub(crate) with_indexes: String,
    /// For one that reads indexes in their order, whatever the statistics say.
    pub(crate) in_index_order: String,
    pub(super) server_limit: ServerLimit,
    /// A statement that repeats the settings of the pool's connections.
    pub(crate) session: OnceLock<String>,
}

// Only a cache changes here. So the auto traits of a store depend only on those of its pool.
impl RefUnwindSafe for Setups {}

impl Setups {
    pub(crate) fn new(longest_wait: Duration) -> Self {
        // PostgreSQL takes 0 for no timeout.
        let lock_timeout = longest_wait.as_millis().clamp(1, i32::MAX as u128);
        let for_handlers = format!("SET LOCAL lock_timeout = {lock_timeout}; SAVEPOINT inbox");
        let read_committed = format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {for_handlers}");
        Self {
            in_index_order: format!("{read_committed}; {PLAN_WITH_INDEXES}; SET LOCAL enable_sort = off"),
            with_indexes: format!("{read_committed}; {PLAN_WITH_INDEXES}"),
            read_committed,
            for_handlers,
            server_limit: ServerLimit::default(),
            session: OnceLock::new(),
        }
    }

    pub(super) fn for_chained(&self, idle_limit: Duration) -> String {
        self.statements(BeginOptions {
            guard: Guard::NoMessage,
            idle_limit: Some(idle_limit),
            setup: &self.for_handlers,
        })
    }

    /// The limit comes before the savepoint, because a failed statement would otherwise undo it.
    fn statements(&self, options: BeginOptions<'_>) -> String {
        let limit = options.idle_limit.map(|limit| self.server_limit.lower_to(limit));
        [&options.guard.begin(), &limit.unwrap_or_default(), options.setup].concat()
    }
}

/// How a transaction begins.
#[derive(Clone, Copy)]
struct BeginOptions<'a> {
    guard: Guard,
    idle_limit: Option<Duration>,
    setup: &'a str,
}

/// A transaction, and whether its first request has inserted a record.
type Begun<P> = (PostgresTx<P>, bool);

impl<P: Pool> Database<P> {
    /// Begins a handler's transaction, and runs `claim` if that is possible in the same round trip.
    pub(crate) async fn begin_for_caller(&self, idle_limit: Option<Duration>, claim: Option<&str>) -> Result<Begun<P>> {
        let options = BeginOptions {
            guard: self.guard,
            idle_limit,
            setup: &self.setups.for_handlers,
        };
        let begun = match self.begin(options, claim).await {
            // The claim may have failed. In this case, the inbox gets the error when it claims the message again.
            Err(error) if claim.is_some() && error::code_of::<P::Connection>(&*error).is_some() => {
                self.begin(options, None).await
            }
            begun => begun,
        };
        begun.map_err(error::from_begin::<P::Connection>)
    }

    /// Begins a transaction for a task of the store itself. `setup` must begin with one of the [`Setups`].
    pub(crate) async fn begin_with(&self, setup: &str) -> Result<PostgresTx<P>> {
        let options = BeginOptions {
            guard: Guard::NoMessage,
            idle_limit: Some(self.own_idle_limit),
            setup,
        };
        let begun = self.begin(options, None).await;
        Ok(begun.map_err(error::from_begin::<P::Connection>)?.0)
    }

    pub(crate) async fn begin_read_committed(&self) -> Result<PostgresTx<P>> {
        self.begin_with(&self.setups.read_committed).await
    }

    pub(crate) async fn begin_in_index_order(&self) -> Result<PostgresTx<P>> {
        self.begin_with(&self.setups.in_index_order).await
    }

    async fn begin(&self, options: BeginOptions<'_>, claim: Option<&str>) -> Result<Begun<P>, BoxError> {
        let mut tx = PostgresTx {
            conn: Borrowed::acquire(&self.pool).await?,
            identity: None,
            guard: options.guard,
            chain: Chain::new(),
            spares: Arc::clone(&self.spares),
            broken: false,
            is_stale: false,
            is_used: AtomicBool::new(false),
            enqueues: UnfinishedEnqueues::default(),
        };
        if options.idle_limit.is_some() && !self.setups.server_limit.is_current() {
            Box::pin(self.begin_with_server_limit(tx.conn.get_mut(), options)).await?;
            return Ok((tx, false));
        }
        let statements = self.setups.statements(options);
        let Some(claim) = claim else {
            P::begin(tx.conn.get_mut(), &statements).await?;
            return Ok((tx, false));
        };
        let Some(mut row) = P::begin_with_query(tx.conn(), &statements, claim).await? else {
            return Ok((tx, false));
        };
        Identity::remember(&mut tx.identity, &mut row)?;
        tx.add_messages(1).await?;
        Ok((tx, true))
    }

    /// Reads the server's idle limit inside the transaction, where a pooler cannot switch the connection.
    async fn begin_with_server_limit(
        &self,
        conn: &mut P::Connection,
        options: BeginOptions<'_>,
    ) -> Result<(), BoxError> {
        P::begin(conn, NO_STATEMENT).await?;
        self.setups.server_limit.read(conn).await?;
        conn.run(&self.setups.statements(options)).await
    }

    pub(crate) fn query<'a>(&self, sql: impl Into<String>) -> Query<'a> {
        Query::new(sql, self.prepared)
    }

    /// Runs a query in a separate transaction.
    pub(crate) async fn run(&self, query: Query<'_>) -> Result<Vec<Row>> {
        self.run_with(&self.setups.read_committed, query).await
    }

    pub(crate) async fn run_with(&self, setup: &str, query: Query<'_>) -> Result<Vec<Row>> {
        let mut tx = self.begin_with(setup).await?;
        let rows = tx.rows(query).await?;
        tx.commit().await?;
        Ok(rows)
    }
}
