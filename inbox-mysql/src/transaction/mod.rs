//! [`MySqlTx`], an open transaction of the store.

mod begin;
mod commit;
mod lookup;
mod markers;
mod replicas;
pub(crate) mod running;
mod session;
mod sql;
pub(crate) mod unfinished;

use std::collections::HashMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, ErrorKind, Result};
use sqlx::mysql::MySqlRow;
use sqlx::pool::PoolConnection;
use sqlx::{Connection, MySql, MySqlConnection};
use tokio::runtime::Handle;

pub(crate) use self::begin::{Sessions, retry_on_conflict};
pub(crate) use self::lookup::Owner;
use self::markers::{EarlyCommitMarkers, ROLLBACKS};
pub(crate) use self::replicas::{Replicas, ServerId};
use self::session::{Kill, Session};
pub(crate) use self::sql::{Clock, WitnessList, WitnessSql};
use self::unfinished::RecordTimes;
use crate::connection::script::{self, Replies, parse};
use crate::connection::server::VALUE;
use crate::error;
use crate::schema::fragments::MySqlQuery;

/// How long the background task of a dropped transaction may spend killing the connection.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// An open transaction on a connection from the store's pool. Handlers write their changes through it:
///
/// ```no_run
/// # async fn f(inbox: inbox_core::Inbox<inbox_mysql::MySqlInbox>, id: inbox_core::MessageId)
/// # -> inbox_core::Result<()> {
/// use inbox_mysql::sqlx;
///
/// inbox.process(id, async |tx| {
///     sqlx::query("INSERT INTO invoices (cents) VALUES (?)").bind(250_i64).execute(&mut **tx).await?;
///     Ok::<_, sqlx::Error>(())
/// }).await?;
/// # Ok(()) }
/// ```
///
/// The transaction dereferences to [`MySqlConnection`]. To set a savepoint, call `begin` on it. **Do not send `COMMIT`
/// or `ROLLBACK`**, because the store does that. Also avoid statements that commit implicitly, such as `CREATE TABLE`.
/// If a handler sends one of them, the store returns
/// [`ErrorKind::TransactionEnded`](inbox_core::ErrorKind::TransactionEnded).
///
/// Dropping the transaction stops a running statement and closes the connection. The server then rolls back.
pub struct MySqlTx {
    pub(crate) conn: PoolConnection<MySql>,
    pub(crate) session: Session,
    /// The ids of the records that this transaction has written, by claiming a message or completing a pending one.
    pub(crate) written: HashMap<ConsumerGroup, Vec<Uuid>>,
    /// The rows written to detect a handler's own `COMMIT`. `None` if no handler can commit, because the transaction
    /// uses XA or runs no handler.
    pub(crate) markers: Option<EarlyCommitMarkers>,
    /// The timestamps of the unfinished records that this transaction's claims have run into. A record is unfinished if
    /// an earlier handler stored it with its own `COMMIT`, and may not have completed.
    pub(crate) unfinished: RecordTimes,
    pub(crate) enqueues: UnfinishedEnqueues,
    state: State,
}

/// What must happen to the connection if the transaction is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Only the store's own statements can be running, and they finish quickly. Closing the connection is enough.
    Open,
    /// A handler has used the connection and may have left a long statement running. We also send `KILL`, because the
    /// server notices a closed connection only after the current statement.
    UsedByHandler,
    /// The server has confirmed the end of the transaction. The connection returns to the pool.
    Ended,
}

impl MySqlTx {
    pub(crate) const fn clock(&self) -> Clock {
        match self.markers {
            Some(_) => Clock::Transaction,
            None => Clock::Statement,
        }
    }

    pub(crate) fn is_used_by_handler(&self) -> bool {
        self.state == State::UsedByHandler
    }

    /// Commits the transaction. If an enqueue failed or was cancelled between its writes, committing could lose that
    /// message, so this rolls back and returns an error instead.
    pub(crate) async fn commit(self) -> Result<()> {
        if let Err(error) = self.enqueues.check() {
            return self.roll_back().await.and(Err(error));
        }
        Box::pin(commit::commit(self)).await
    }

    pub(crate) async fn roll_back(self) -> Result<()> {
        Box::pin(commit::rollback(self)).await
    }

    /// Lets the connection return to the pool. Call this only after the server has ended the transaction.
    async fn set_ended(&mut self) {
        // We ended the transaction with raw SQL, so sqlx still believes that it is open. To correct that, call
        // `begin_with`, which fails inside a transaction. The failure makes sqlx lower its transaction depth by one and
        // queue a ROLLBACK. That ROLLBACK is sent when the pool tests the returned connection, and has no effect.
        drop(self.conn.begin_with("").await);
        if !self.conn.is_in_transaction() {
            self.state = State::Ended;
        }
        // Without this, the idle connection would keep a buffer the size of its largest request.
        self.conn.shrink_buffers();
    }

    /// Remembers that the transaction has written these records.
    pub(crate) fn track_written(&mut self, group: &ConsumerGroup, ids: impl IntoIterator<Item = Uuid>) {
        self.written.entry(group.clone()).or_default().extend(ids);
    }

    /// Inserts a witness: a row that lists the `claimed` messages, and persists only if a handler sends its own
    /// `COMMIT`. Does nothing if no handler can commit this transaction, or if `count` is 0.
    ///
    /// `count` is the number of messages about to be processed. It includes messages from the pending table, which need
    /// no claim and so are not in `claimed`.
    pub(crate) async fn add_witness(&mut self, group: &ConsumerGroup, claimed: &[Uuid], count: usize) -> Result<()> {
        let Some(markers) = self.markers.as_ref().filter(|_| count > 0) else {
            return Ok(());
        };
        let mut statements = vec![markers.next_witness(self.session.shared.database()?, group, claimed)];
        statements.extend((count > 1 && markers.witnesses().is_empty()).then(|| ROLLBACKS.to_owned()));
        let counter = self.script(statements).await?.rows.pop();
        let rollbacks = counter.map(|row| parse(&row, VALUE)).transpose()?;
        if let Some(markers) = &mut self.markers {
            markers.add_witness();
            markers.rollbacks = markers.rollbacks.or(rollbacks);
        }
        Ok(())
    }

    pub(crate) async fn rows(&mut self, query: MySqlQuery) -> Result<Vec<MySqlRow>> {
        let rows = query.fetch_all(&mut *self.conn).await;
        self.close_if_broken(rows.map_err(error::of_statement))
    }

    /// Runs a statement and returns whether it affected any rows.
    pub(crate) async fn change(&mut self, query: MySqlQuery) -> Result<bool> {
        let done = query.execute(&mut *self.conn).await;
        Ok(self.close_if_broken(done.map_err(error::of_statement))?.rows_affected() > 0)
    }

    /// Runs statements in one round trip.
    pub(crate) async fn script(&mut self, statements: Vec<String>) -> Result<Replies> {
        let replies = script::run(&mut self.conn, statements).await;
        self.close_if_broken(replies)
    }

    /// Runs a query that is not prepared.
    pub(crate) async fn select(&mut self, query: String) -> Result<Vec<MySqlRow>> {
        Ok(self.script(vec![query]).await?.rows)
    }

    pub(crate) async fn max_allowed_packet(&mut self) -> Result<usize> {
        let limit = script::max_allowed_packet(&mut self.conn).await;
        self.close_if_broken(limit)
    }

    /// Passes `result` through, and marks the connection to be closed after the transaction if the error requires a new
    /// one.
    ///
    /// That is the case if the server is unresponsive or no longer the primary, or if a privilege is missing:
    /// database-level grants only take effect on new connections.
    pub(crate) fn close_if_broken<T>(&mut self, result: Result<T>) -> Result<T> {
        if matches!(&result, Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Denied)) {
            self.conn.close_on_drop();
        }
        result
    }
}

impl Drop for MySqlTx {
    fn drop(&mut self) {
        if self.state != State::Ended {
            self.conn.close_on_drop();
        }
        if let (State::UsedByHandler, Ok(runtime)) = (self.state, Handle::try_current()) {
            let session = self.session.clone();
            runtime.spawn(async move { tokio::time::timeout(KILL_TIMEOUT, session.kill(Kill::Connection)).await });
        }
    }
}

impl Deref for MySqlTx {
    type Target = MySqlConnection;

    fn deref(&self) -> &MySqlConnection {
        &self.conn
    }
}

/// As with a sqlx transaction, `tx.as_mut()` is equivalent to `&mut **tx`.
impl AsMut<MySqlConnection> for MySqlTx {
    fn as_mut(&mut self) -> &mut MySqlConnection {
        self
    }
}

impl DerefMut for MySqlTx {
    fn deref_mut(&mut self) -> &mut MySqlConnection {
        self.state = State::UsedByHandler;
        &mut self.conn
    }
}

impl fmt::Debug for MySqlTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MySqlTx").finish_non_exhaustive()
    }
}
