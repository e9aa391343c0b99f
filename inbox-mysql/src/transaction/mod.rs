//! [`MySqlTx`], an open transaction of the store.

use std::collections::HashMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::store::internal::IDLE_MARGIN;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Delivery, ErrorKind, Result};
use sqlx::mysql::MySqlRow;
use sqlx::pool::PoolConnection;
use sqlx::{AssertSqlSafe, Connection, MySql, MySqlConnection};
use tokio::runtime::Handle;

use crate::error;
use crate::script::{self, Replies, parse};
use crate::session::{Kill, Session, Sessions};
use crate::sql::{Clock, MySqlQuery, Records};
use crate::unfinished::Times;
use crate::witness::{ROLLBACKS, Traces};

/// How long a dropped transaction tries to stop its statement.
const KILL_TIME: Duration = Duration::from_secs(10);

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
    /// The records that this transaction has written, by claiming or settling their messages.
    pub(crate) written: HashMap<ConsumerGroup, Vec<Uuid>>,
    /// `None` if no handler can commit the transaction.
    pub(crate) traces: Option<Traces>,
    /// The times of the unfinished records that its claims have found.
    pub(crate) unfinished: Times,
    pub(crate) enqueues: UnfinishedEnqueues,
    pub(crate) state: State,
}

/// What must happen to the connection if the transaction is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// Only statements of the store can be running, and they end soon. The connection is closed.
    Open,
    /// A handler has used the connection. Closing it is not enough, because the server notices that only after the
    /// current statement.
    Lent,
    /// The server has confirmed the end of the transaction. The connection returns to the pool.
    Ended,
}

impl MySqlTx {
    /// Begins a transaction for a task of the store itself, even if handlers occupy the whole pool.
    pub(crate) async fn open_urgently(sessions: &Arc<Sessions>) -> Result<Self> {
        let conn = sessions.connections.acquire_urgently().await.map_err(error::of_begin)?;
        let idle_limit = Duration::from_secs(sessions.longest_wait) + IDLE_MARGIN;
        let (tx, _) = Self::open(sessions, conn, Some(idle_limit), None).await?;
        Ok(tx)
    }

    /// Begins a transaction, and claims a message in it. Returns `false` if that has changed nothing, because there is
    /// a record.
    pub(crate) async fn open(
        sessions: &Arc<Sessions>,
        conn: PoolConnection<MySql>,
        idle_limit: Option<Duration>,
        claim: Option<(&Records, &ConsumerGroup, Delivery)>,
    ) -> Result<(Self, bool)> {
        let mut tx = Self {
            session: Session::new(sessions, idle_limit),
            conn,
            written: HashMap::new(),
            traces: None,
            unfinished: Times::new(),
            enqueues: UnfinishedEnqueues::default(),
            state: State::Open,
        };
        // Only now, so that the connection is closed if this is cancelled.
        tx.session.features = sessions.features(&mut tx.conn).await.map_err(error::of_begin)?;
        sessions
            .find_database(&mut tx.conn, None)
            .await
            .map_err(error::of_begin)?;
        tx.traces = (!tx.session.features.uses_xa).then(|| Traces::new(tx.session.lock));
        let first = claim.map(|(sql, group, delivery)| tx.claim_script(sql, group, delivery));
        let begin = tx.session.begin(first.transpose()?.as_deref());
        let mut guard = tx.conn.begin_with(AssertSqlSafe(begin)).await;
        let is_new = !matches!(&guard, Err(error) if error::is_duplicate(error));
        if !is_new {
            drop(guard);
            guard = tx.conn.begin_with("SAVEPOINT inbox").await;
        }
        if guard.as_ref().is_err_and(error::has_other_features) {
            sessions.forget_features();
        }
        // sqlx counts this transaction on the connection, so that `begin` in a handler sets a savepoint. sqlx's guard
        // would return the connection to the pool in any state, so `MySqlTx` takes over from it.
        std::mem::forget(guard.map_err(error::of_begin)?);
        if let Some((_, group, delivery)) = claim.filter(|_| is_new) {
            tx.remember_claim(group, delivery);
        }
        Ok((tx, is_new))
    }

    pub(crate) const fn clock(&self) -> Clock {
        match self.traces {
            Some(_) => Clock::Transaction,
            None => Clock::Statement,
        }
    }

    /// Returns the statements that insert a record, and its witness if it needs one. If they succeed, call
    /// [`remember_claim`](Self::remember_claim).
    pub(crate) fn claim_script(&self, sql: &Records, group: &ConsumerGroup, delivery: Delivery) -> Result<String> {
        let claim = sql.claim_in_script(group, delivery, self.clock());
        let Some(traces) = &self.traces else { return Ok(claim) };
        let witness = traces.next_witness(self.session.shared.qualified()?, group, &[delivery.id().as_uuid()]);
        Ok(format!("{claim}; {witness}"))
    }

    pub(crate) fn remember_claim(&mut self, group: &ConsumerGroup, delivery: Delivery) {
        if let Some(traces) = &mut self.traces {
            traces.add_witness();
        }
        self.remember(group, [delivery.id().as_uuid()]);
    }

    /// Lets the connection return to the pool, after the server has ended the transaction.
    pub(crate) async fn set_ended(&mut self) {
        // sqlx still counts the transaction. The next call makes sqlx queue a ROLLBACK, which the pool sends when it
        // tests the returned connection. Without a transaction, a ROLLBACK does nothing.
        drop(self.conn.begin_with("").await);
        if !self.conn.is_in_transaction() {
            self.state = State::Ended;
        }
    }

    /// Remembers that the transaction has written these records.
    pub(crate) fn remember(&mut self, group: &ConsumerGroup, ids: impl IntoIterator<Item = Uuid>) {
        self.written.entry(group.clone()).or_default().extend(ids);
    }

    /// Inserts a witness that lists the `claimed` messages, if a handler could commit. It is for `count` messages, which
    /// includes settled ones.
    pub(crate) async fn add_witness(&mut self, group: &ConsumerGroup, claimed: &[Uuid], count: usize) -> Result<()> {
        let Some(traces) = self.traces.as_ref().filter(|_| count > 0) else {
            return Ok(());
        };
        let mut statements = vec![traces.next_witness(self.session.shared.qualified()?, group, claimed)];
        statements.extend((count > 1 && traces.witnesses().is_empty()).then(|| ROLLBACKS.to_owned()));
        let counter = self.script(statements).await?.rows.pop();
        let rollbacks = counter.map(|row| parse(&row, 1)).transpose()?;
        if let Some(traces) = &mut self.traces {
            traces.add_witness();
            traces.rollbacks = traces.rollbacks.or(rollbacks);
        }
        Ok(())
    }

    pub(crate) async fn rows(&mut self, query: MySqlQuery) -> Result<Vec<MySqlRow>> {
        let rows = query.fetch_all(&mut *self.conn).await;
        self.close_if_broken(rows.map_err(error::of_statement))
    }

    /// Runs a statement. Returns whether it has changed a row.
    pub(crate) async fn change(&mut self, query: MySqlQuery) -> Result<bool> {
        let done = query.execute(&mut *self.conn).await;
        Ok(self.close_if_broken(done.map_err(error::of_statement))?.rows_affected() > 0)
    }

    /// Inserts rows. Returns `false` and inserts nothing if one of them exists.
    pub(crate) async fn insert(&mut self, query: MySqlQuery) -> Result<bool> {
        let inserted = script::insert(&mut self.conn, query).await;
        self.close_if_broken(inserted)
    }

    /// Runs statements in one round trip.
    pub(crate) async fn script(&mut self, statements: Vec<String>) -> Result<Replies> {
        let replies = script::run(&mut self.conn, statements).await;
        self.close_if_broken(replies.map_err(error::of_statement))
    }

    pub(crate) async fn max_allowed_packet(&mut self) -> Result<usize> {
        let limit = script::max_allowed_packet(&mut self.conn).await;
        self.close_if_broken(limit)
    }

    /// Closes the connection after the transaction if `result` says that the server does not answer or is no longer the
    /// primary, or that a privilege is missing: only a new connection gets what is granted on a database.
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
        if let (State::Lent, Ok(runtime)) = (self.state, Handle::try_current()) {
            let session = self.session.clone();
            runtime.spawn(async move { tokio::time::timeout(KILL_TIME, session.kill(Kill::Connection)).await });
        }
    }
}

impl Deref for MySqlTx {
    type Target = MySqlConnection;

    fn deref(&self) -> &MySqlConnection {
        &self.conn
    }
}

impl DerefMut for MySqlTx {
    fn deref_mut(&mut self) -> &mut MySqlConnection {
        self.state = State::Lent;
        &mut self.conn
    }
}

impl fmt::Debug for MySqlTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MySqlTx").finish_non_exhaustive()
    }
}
