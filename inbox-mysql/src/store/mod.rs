//! [`MySqlInbox`]: the store, its builder, begin and commit.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::{UnfinishedEnqueues, internal};
use inbox_core::{
    ConsumerGroup, Delivery, Enqueued, ErrorKind, Lease, Pending, PendingMessage, Result, Transactions, async_trait,
    check_name,
};
use sqlx::MySqlPool;
use sqlx::mysql::MySqlRow;

use crate::bounds::Searches;
use crate::replicas::Replicas;
use crate::session::Sessions;
use crate::sql::{MySqlQuery, Statements};
use crate::sweep::Sweeps;
use crate::tx::MySqlTx;
use crate::{end, error, unfinished};

/// How often the store runs a transaction of its own again after a conflict.
const REPEATS: u64 = 10;

/// A store that keeps its records in a table of MySQL or MariaDB, and connects through a pool of
/// [`sqlx`](crate::sqlx). Cheap to clone.
///
/// You can also claim messages in your own transactions and savepoints:
///
/// ```no_run
/// # async fn f() -> Result<(), Box<dyn std::error::Error>> {
/// use inbox_core::{Inbox, MessageId};
/// use inbox_mysql::{MySqlInbox, sqlx};
///
/// let pool = sqlx::MySqlPool::connect("mysql://root@localhost/shop").await?;
/// let inbox = Inbox::new(MySqlInbox::new(pool.clone()), "billing")?;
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
/// # async fn f(inbox: inbox_core::Inbox<inbox_mysql::MySqlInbox>, id: inbox_core::MessageId,
/// #     mut conn: inbox_mysql::sqlx::MySqlConnection) {
/// let _ = inbox.try_claim(&mut conn, id).await;
/// # }
/// ```
#[derive(Clone)]
pub struct MySqlInbox {
    pub(crate) pool: MySqlPool,
    pub(crate) sql: Arc<Statements>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) sweeps: Arc<Sweeps>,
    pub(crate) searches: Arc<Searches>,
}

impl MySqlInbox {
    /// Creates a store that uses the table `inbox_events` in the connection's database.
    pub fn new(pool: MySqlPool) -> Self {
        match Self::builder(pool).build() {
            Ok(store) => store,
            Err(_) => unreachable!("the default name is valid"),
        }
    }

    /// Returns a builder, with which you can set the table and other options.
    pub fn builder(pool: MySqlPool) -> Builder {
        Builder {
            pool,
            table: "inbox_events".into(),
            longest_wait: Duration::from_secs(5),
        }
    }

    /// Returns the connection pool.
    pub const fn pool(&self) -> &MySqlPool {
        &self.pool
    }

    /// Begins a transaction for a task of the store itself.
    pub(crate) async fn begin_own(&self) -> Result<MySqlTx> {
        internal::begin_own(self).await
    }

    async fn begin_for_caller(
        &self,
        idle_limit: Option<Duration>,
        claim: Option<(&ConsumerGroup, Delivery)>,
    ) -> Result<(MySqlTx, bool)> {
        if let Some((group, delivery)) = claim {
            let conn = self.pool.acquire().await.map_err(error::of_begin)?;
            match MySqlTx::open(
                &self.sessions,
                conn,
                idle_limit,
                Some((&self.sql.records, group, delivery)),
            )
            .await
            {
                // The claim may have failed. In this case, the inbox gets the error when it claims the message again.
                Err(error) if error::is_from_server(&error) => {}
                opened => return opened,
            }
        }
        let conn = self.pool.acquire().await.map_err(error::of_begin)?;
        let (tx, _) = MySqlTx::open(&self.sessions, conn, idle_limit, None).await?;
        Ok((tx, false))
    }

    /// Runs a query in a separate transaction.
    pub(crate) async fn read(&self, query: MySqlQuery) -> Result<Vec<MySqlRow>> {
        let mut tx = self.begin_own().await?;
        let rows = tx.rows(query).await?;
        self.rollback(tx).await?;
        Ok(rows)
    }

    /// Runs a statement in a separate transaction. Returns whether it changed a row.
    pub(crate) async fn change(&self, query: impl Fn() -> MySqlQuery) -> Result<bool> {
        repeat_after_conflict(|| async {
            let mut tx = self.begin_own().await?;
            let is_changed = tx.change(query()).await?;
            self.commit(tx).await?;
            Ok(is_changed)
        })
        .await
    }
}

/// Runs a transaction without a handler. The nodes of a cluster do not see each other's locks, so where a transaction
/// would wait or skip a row on a single server, it gets a conflict.
pub(crate) async fn repeat_after_conflict<T, F>(transaction: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    for pause in 0..REPEATS {
        match transaction().await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    transaction().await
}

/// Beginning, committing and rolling back take one round trip each.
#[async_trait]
impl Transactions for MySqlInbox {
    async fn begin(&self) -> Result<MySqlTx> {
        Ok(self.begin_for_caller(None, None).await?.0)
    }

    async fn begin_with_claim(&self, group: &ConsumerGroup, delivery: Delivery) -> Result<(MySqlTx, bool)> {
        self.begin_for_caller(None, Some((group, delivery))).await
    }

    async fn begin_limited(
        &self,
        idle_limit: Duration,
        claim: Option<(&ConsumerGroup, Delivery)>,
    ) -> Result<(MySqlTx, bool)> {
        self.begin_for_caller(Some(idle_limit), claim).await
    }

    async fn keep_open(&self, tx: &mut MySqlTx) -> Result<()> {
        // sqlx's `ping` is not cancel safe.
        tx.script(vec!["DO 0".into()]).await.map(drop)
    }

    async fn commit(&self, tx: MySqlTx) -> Result<()> {
        if let Err(refusal) = tx.enqueues.check() {
            return self.rollback(tx).await.and(Err(refusal));
        }
        end::commit(tx).await
    }

    async fn rollback(&self, tx: MySqlTx) -> Result<()> {
        end::rollback(tx).await
    }

    async fn mark_processed(&self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
        repeat_after_conflict(|| unfinished::mark_processed(self, group, deliveries)).await
    }

    async fn finish_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        let mut tx = self.begin_own().await?;
        tx.traces = None; // no handler runs
        self.settle_batch(&mut tx, group, leases).await?;
        self.commit(tx).await
    }

    fn pool_size(&self) -> Option<usize> {
        self.pool.options().get_max_connections().try_into().ok()
    }

    async fn ready(&self) -> Result<()> {
        self.try_version_and_claim().await
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error::classify(error)
    }

    fn is_out_of_space(&self, cause: &(dyn StdError + 'static)) -> bool {
        error::is_out_of_space(cause)
    }

    fn longest_wait(&self) -> Duration {
        Duration::from_secs(self.sessions.longest_wait)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = MySqlTx>> {
        Some(self)
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut MySqlTx) -> Option<&'t mut UnfinishedEnqueues> {
        Some(&mut tx.enqueues)
    }

    /// Takes two round trips.
    async fn enqueue(&self, tx: &mut MySqlTx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.enqueue_batch(tx, &[(message, delay)]).await?.remove(0)
    }

    /// Takes about ten round trips for 1,000 new messages.
    async fn enqueue_batch(
        &self,
        tx: &mut MySqlTx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        tx.session.restores_database = true;
        let enqueued = self.enqueue_on(&mut tx.conn, &mut tx.enqueues, messages).await;
        tx.close_if_broken(enqueued)
    }
}

impl fmt::Debug for MySqlInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MySqlInbox")
            .field("table", &self.sql.schema.table)
            .field("longest_wait", &self.sessions.longest_wait)
            .finish_non_exhaustive()
    }
}

/// Builds a [`MySqlInbox`]. Call [`MySqlInbox::builder`] to get one.
#[derive(Debug, Clone)]
#[must_use]
pub struct Builder {
    pool: MySqlPool,
    table: String,
    longest_wait: Duration,
}

impl Builder {
    /// Sets the name of the table. The default is `inbox_events`.
    pub fn table(mut self, table: impl Into<String>) -> Self {
        self.table = table.into();
        self
    }

    /// Sets how long the store's transactions wait for a lock, such as that of another consumer that is processing the
    /// same message. The default is 5 seconds. After that, the statement fails with [`ErrorKind::Busy`], which is
    /// retryable.
    ///
    /// The server waits for whole seconds, at least one. The limit also applies to the handler's statements. In
    /// transactions that you begin yourself, the connection's `innodb_lock_wait_timeout` applies, which is 50 seconds
    /// by default.
    ///
    /// It also takes this long, and ten seconds more, to notice that a connection is lost.
    pub const fn longest_wait(mut self, longest: Duration) -> Self {
        self.longest_wait = longest;
        self
    }

    /// Creates the store, without connecting to the database.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the table's name is empty, contains a control character, or is longer
    /// than 50 bytes.
    pub fn build(self) -> Result<MySqlInbox> {
        check_name("table name", &self.table, 50)?;
        let seconds = self
            .longest_wait
            .as_secs()
            .saturating_add(u64::from(self.longest_wait.subsec_nanos() > 0));
        let sql = Arc::new(Statements::new(&self.table));
        // The maximum is a year.
        let sessions = Arc::new(Sessions::new(
            &self.pool,
            Arc::clone(&sql),
            seconds.clamp(1, 31_536_000),
        ));
        Ok(MySqlInbox {
            pool: self.pool,
            replicas: Arc::new(Replicas::new(Arc::clone(&sessions), Arc::clone(&sql))?),
            sweeps: Arc::default(),
            searches: Arc::default(),
            sessions,
            sql,
        })
    }
}
