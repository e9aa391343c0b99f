//! Connections from the pool, and spare ones for work that cannot wait for the pool.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{BoxError, Error, ErrorKind, Result};
use tokio::sync::Mutex;

use crate::driver::{Connection, Pool, Query, Row, SpareConnection};
use crate::error;

/// Runs a query on any connection.
pub(crate) async fn rows<C: Connection>(conn: &mut C, query: Query<'_>) -> Result<Vec<Row>> {
    conn.query(query).await.map_err(error::of_statement::<C>)
}

/// Returns the row of a query that always has one.
pub(crate) fn one(rows: Vec<Row>) -> Result<Row> {
    let row = rows.into_iter().next();
    row.ok_or_else(|| Error::new(ErrorKind::Store, "the database returned no row"))
}

/// A connection from the pool that may be in a transaction. Dropping it closes the connection.
pub(crate) struct Borrowed<P: Pool>(Option<P::Connection>);

impl<P: Pool> Borrowed<P> {
    pub(crate) async fn acquire(pool: &P) -> Result<Self, BoxError> {
        Ok(Self(Some(pool.acquire().await?)))
    }

    pub(crate) fn get(&self) -> &P::Connection {
        self.0
            .as_ref()
            .unwrap_or_else(|| unreachable!("the transaction has ended"))
    }

    pub(crate) fn get_mut(&mut self) -> &mut P::Connection {
        self.0
            .as_mut()
            .unwrap_or_else(|| unreachable!("the transaction has ended"))
    }

    /// Returns the connection to the pool. The server must have confirmed the end of the transaction.
    pub(crate) fn give_back(&mut self) {
        self.0 = None;
    }

    /// Runs a whole transaction, and returns the connection to the pool.
    pub(crate) async fn run(mut self, errand: Errand<'_>) -> Result<Vec<Row>> {
        P::begin(self.get_mut(), errand.setup)
            .await
            .map_err(error::of_begin::<P::Connection>)?;
        let rows = rows(self.get_mut(), errand.query).await?;
        P::end(self.get_mut(), errand.end)
            .await
            .map_err(error::of_statement::<P::Connection>)?;
        self.give_back();
        Ok(rows)
    }
}

impl<P: Pool> Drop for Borrowed<P> {
    fn drop(&mut self) {
        if let Some(conn) = self.0.take() {
            P::close(conn);
        }
    }
}

/// A transaction with a single query.
pub(crate) struct Errand<'a> {
    /// The statements after `BEGIN`.
    pub(crate) setup: &'a str,
    pub(crate) query: Query<'a>,
    /// The last of these statements is `COMMIT` or `ROLLBACK`.
    pub(crate) end: &'a str,
}

/// At most one connection outside the pool, which is opened on demand and closed soon after.
#[derive(Default)]
pub(crate) struct Spare(Arc<Mutex<Option<SpareConnection>>>);

impl Spare {
    /// Short, so that the connection neither goes stale nor outlives a closed pool for long.
    const LIFETIME: Duration = Duration::from_secs(5);

    /// How long an errand may take, including its wait for earlier ones.
    const PATIENCE: Duration = Duration::from_secs(5);

    /// Runs a transaction on the spare connection. Uses the pool if none can be opened, for example because the server
    /// allows no more connections.
    pub(crate) async fn run<P: Pool>(&self, pool: &P, errand: Errand<'_>) -> Result<Vec<Row>> {
        let run = async {
            let mut slot = self.0.lock().await;
            if slot.is_none() {
                *slot = self.open(pool).await;
            }
            // The connection is out of its slot during the transaction, so an error or a dropped future closes it.
            let Some(mut conn) = slot.take() else {
                drop(slot);
                let conn = Borrowed::acquire(pool)
                    .await
                    .map_err(error::of_begin::<P::Connection>)?;
                return conn.run(errand).await;
            };
            let begun = conn.run(&format!("BEGIN; {}", errand.setup)).await;
            begun.map_err(error::of_begin::<P::Connection>)?;
            let of_statement = error::of_statement::<P::Connection>;
            let rows = conn.query(errand.query).await.map_err(of_statement)?;
            conn.run(errand.end).await.map_err(of_statement)?;
            *slot = Some(conn);
            Ok(rows)
        };
        // Boxed, because callers on the hot path would otherwise carry the large future that opens a connection.
        match tokio::time::timeout(Self::PATIENCE, Box::pin(run)).await {
            Ok(rows) => rows,
            Err(_) => Err(Error::new(
                ErrorKind::Unavailable,
                "the database did not answer in time",
            )),
        }
    }

    async fn open<P: Pool>(&self, pool: &P) -> Option<SpareConnection> {
        let opened = tokio::time::timeout(Self::PATIENCE / 2, pool.open_spare()).await;
        let conn = match opened.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(conn) => conn?,
            Err(error) => {
                tracing::warn!(%error, "cannot open a spare connection; waiting for the pool instead");
                return None;
            }
        };
        let slot = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(Self::LIFETIME).await;
            if let Some(slot) = slot.upgrade() {
                *slot.lock().await = None;
            }
        });
        Some(conn)
    }
}
