//! [`PostgresTx`], an open transaction of the store.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::{BoxError, ErrorKind, Result};
#[cfg(feature = "sqlx")]
use sqlx::PgPool;

use crate::connection::{Borrowed, one, rows};
use crate::driver::{Connection, Pool, Query, Row};
use crate::guard::{self, Guard};
use crate::identity::Identity;
use crate::idle::ServerLimit;
use crate::interrupt::Interrupter;
use crate::{error, standby};

/// The server answers this even after a statement has failed.
const NO_STATEMENT: &str = ";";

/// An open transaction on a connection from the store's pool. Handlers write their changes through it:
///
/// ```no_run
/// # async fn f(inbox: inbox_core::Inbox<inbox_postgres::PostgresInbox>, id: inbox_core::MessageId)
/// # -> inbox_core::Result<()> {
/// use inbox_postgres::sqlx;
///
/// inbox.process(id, async |tx| {
///     sqlx::query("INSERT INTO invoices (cents) VALUES ($1)").bind(250_i64).execute(&mut **tx).await?;
///     Ok::<_, sqlx::Error>(())
/// }).await?;
/// # Ok(()) }
/// ```
///
/// The transaction dereferences to a type of your database driver, such as sqlx's `PgConnection`. To set a savepoint
/// with sqlx, call `begin` on it. **Do not send `COMMIT` or `ROLLBACK`**, because the store does that. If a handler
/// sends one of them, the store returns [`ErrorKind::TransactionEnded`]. In a batch, and with
/// [strict transactions](crate::Builder::strict_transactions), a `COMMIT` stores nothing and ends the connection.
///
/// Dropping the transaction closes the connection, and the server then rolls back. If a message was claimed, this and a
/// rollback also stop a statement that is still running.
pub struct PostgresTx<#[cfg(feature = "sqlx")] P: Pool = PgPool, #[cfg(not(feature = "sqlx"))] P: Pool> {
    conn: Borrowed<P>,
    /// Known from the first claim until the transaction ends.
    identity: Option<Identity>,
    guard: Guard,
    interrupter: Interrupter,
    /// Whether to close the connection after the transaction.
    broken: bool,
    /// Whether anybody has had the connection since the beginning. Some drivers write through a shared reference.
    is_used: AtomicBool,
    pub(crate) enqueues: UnfinishedEnqueues,
}

/// How a transaction begins.
#[derive(Clone, Copy)]
pub(crate) struct Opening<'a> {
    pub(crate) guard: Guard,
    pub(crate) idle_limit: Option<Duration>,
    pub(crate) server_limit: &'a ServerLimit,
    /// Statements that must set the savepoint `inbox`.
    pub(crate) setup: &'a str,
}

impl Opening<'_> {
    /// The limit comes before the savepoint, because a failed statement would otherwise undo it.
    fn statements(&self) -> String {
        let limit = self.idle_limit.map(|limit| self.server_limit.lower_to(limit));
        [&self.guard.begin(), &limit.unwrap_or_default(), self.setup].concat()
    }
}

impl<P: Pool> PostgresTx<P> {
    /// Begins a transaction, and runs `claim` if that is possible in the same round trip. Returns whether this has inserted
    /// a record.
    pub(crate) async fn begin(
        pool: &P,
        interrupter: Interrupter,
        opening: Opening<'_>,
        claim: Option<&str>,
    ) -> Result<(Self, bool), BoxError> {
        let mut tx = Self::acquire(pool, interrupter, opening.guard).await?;
        if opening.idle_limit.is_some() && !opening.server_limit.is_current() {
            Box::pin(tx.begin_with_server_limit(opening)).await?;
            return Ok((tx, false));
        }
        let statements = opening.statements();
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
    async fn begin_with_server_limit(&mut self, opening: Opening<'_>) -> Result<(), BoxError> {
        let conn = self.conn.get_mut();
        P::begin(conn, NO_STATEMENT).await?;
        opening.server_limit.read(conn).await?;
        conn.run(&opening.statements()).await
    }

    pub(crate) async fn keep_open(&mut self) -> Result<()> {
        let answer = self.conn().run(NO_STATEMENT).await;
        self.close_if_broken(answer.map_err(error::of_statement::<P::Connection>))
    }

    async fn acquire(pool: &P, interrupter: Interrupter, guard: Guard) -> Result<Self, BoxError> {
        Ok(Self {
            conn: Borrowed::acquire(pool).await?,
            identity: None,
            guard,
            interrupter,
            broken: false,
            is_used: AtomicBool::new(false),
            enqueues: UnfinishedEnqueues::default(),
        })
    }

    /// Notes that the transaction has claimed or settled this many more messages, and [guards](guard) a batch.
    pub(crate) async fn add_messages(&mut self, count: usize) -> Result<()> {
        self.guard = match (self.guard, count) {
            (Guard::Declared | Guard::Strict, _) | (_, 0) => return Ok(()),
            (Guard::NoMessage, 1) => Guard::OneMessage,
            _ => {
                let declared = self.conn().run(guard::DECLARE).await;
                self.close_if_broken(declared.map_err(error::of_statement::<P::Connection>))?;
                Guard::Declared
            }
        };
        Ok(())
    }

    pub(crate) async fn commit(mut self) -> Result<()> {
        // A commit is never interrupted, because that would make it visible before the standbys have it.
        let identity = self.identity.take();
        let commit = self.guard.commit();
        let ended = if identity.is_some_and(|identity| identity.has_standbys) {
            let ended = P::end(self.conn(), &standby::confirmed(commit)).await;
            ended.map_err(error::of_confirmed_commit::<P::Connection>)
        } else {
            P::end(self.conn(), commit)
                .await
                .map_err(error::of_commit::<P::Connection>)
        };
        self.finish(ended, identity).await
    }

    pub(crate) async fn rollback(mut self) -> Result<()> {
        let (conn, statements) = (self.conn.get_mut(), self.guard.rollback());
        let roll_back = async {
            match P::end(conn, statements).await {
                Err(error) if error::is_left_over::<P::Connection>(&*error) => P::end(conn, statements).await,
                ended => ended,
            }
        };
        let ended = tokio::select! {
            biased;
            ended = roll_back => ended,
            never = self.interrupter.keep_cancelling(self.identity) => match never {},
        };
        let identity = self.identity.take();
        self.finish(ended.map_err(error::of_rollback::<P::Connection>), identity)
            .await
    }

    /// Returns the connection to the pool if the transaction ended as planned. If it ended earlier, finds out how.
    async fn finish(mut self, ended: Result<()>, identity: Option<Identity>) -> Result<()> {
        match ended {
            Ok(()) if !self.broken => {
                self.conn.give_back();
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::TransactionEnded => match self.was_committed(identity).await {
                Ok(was_committed) => Err(error::of_early_end::<P::Connection>(error, was_committed)),
                Err(cause) => Err(error::of_unknown_early_end::<P::Connection>(&error, cause)),
            },
            // The error can also be a proxy's, or that of a statement after the commit.
            Err(error) if error.kind() == ErrorKind::Handler => match self.status(identity).await {
                Ok(status) if status.as_deref().is_none_or(|status| status == "aborted") => Err(error),
                _ => Err(error::of_unproven_rejection(&error)),
            },
            Err(error) if self.guard.is_declared() => Err(error::of_guarded_end(error)),
            ended => ended,
        }
    }

    /// Asks the server about this very transaction. A record would prove nothing: a failed statement frees the claims
    /// at once, so another consumer may have written it.
    async fn was_committed(&mut self, identity: Option<Identity>) -> Result<bool, BoxError> {
        let Some(identity) = identity else { return Ok(false) };
        let is_committed = self.status(Some(identity)).await?.as_deref() == Some("committed");
        if is_committed && identity.has_standbys {
            self.conn().run(&standby::confirmed("COMMIT")).await?;
        }
        Ok(is_committed)
    }

    /// Returns what became of the transaction, or `None` if it has claimed nothing. Fails if the connection is lost.
    async fn status(&mut self, identity: Option<Identity>) -> Result<Option<String>, BoxError> {
        self.conn().run("ROLLBACK; BEGIN").await?;
        let transaction = identity.map(|identity| identity.transaction);
        let status = Query::unprepared("SELECT pg_catalog.txid_status($1)").bind(transaction);
        Ok(one(self.rows(status).await?)?.take(0)?)
    }

    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Undoes all statements, also a failed one. Only for a caller that has found the transaction [unused](Self::is_used).
    pub(crate) async fn start_over(&mut self) -> Result<()> {
        let undone = self.conn().run("ROLLBACK TO SAVEPOINT inbox").await;
        undone.map_err(error::of_statement::<P::Connection>)
    }

    pub(crate) fn conn(&mut self) -> &mut P::Connection {
        self.parts().0
    }

    pub(crate) fn parts(&mut self) -> (&mut P::Connection, &mut Option<Identity>) {
        *self.is_used.get_mut() = true;
        (self.conn.get_mut(), &mut self.identity)
    }

    pub(crate) async fn rows(&mut self, query: Query<'_>) -> Result<Vec<Row>> {
        let rows = rows(self.conn(), query).await;
        self.close_if_broken(rows)
    }

    /// Runs a query whose only row starts with the transaction's identity.
    pub(crate) async fn row_with_identity(&mut self, query: Query<'_>) -> Result<Row> {
        let mut row = one(self.rows(query).await?)?;
        Identity::remember(&mut self.identity, &mut row)?;
        Ok(row)
    }

    /// Closes the connection after the transaction if `result` says that the server does not answer or is no longer the
    /// primary, or that a handler may have left another role behind. The next attempt then uses another connection.
    pub(crate) fn close_if_broken<T>(&mut self, result: Result<T>) -> Result<T> {
        self.broken |=
            matches!(&result, Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Denied));
        result
    }
}

impl<P: Pool> Drop for PostgresTx<P> {
    fn drop(&mut self) {
        if let Some(identity) = self.identity {
            self.interrupter.clone().terminate_later(identity);
        }
    }
}

impl<P: Pool<Connection: Deref>> Deref for PostgresTx<P> {
    type Target = <P::Connection as Deref>::Target;

    fn deref(&self) -> &Self::Target {
        self.is_used.store(true, Ordering::Relaxed);
        self.conn.get()
    }
}

impl<P: Pool<Connection: DerefMut>> DerefMut for PostgresTx<P> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.conn()
    }
}

impl<P: Pool> fmt::Debug for PostgresTx<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresTx").finish_non_exhaustive()
    }
}
