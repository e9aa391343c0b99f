//! Connections from the pool.

use inbox_core::{BoxError, Error, ErrorKind, Result};

use crate::driver::{Connection, Pool, Query, Row};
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

/// Separates the row of such a query from those of the next one.
pub(crate) fn first_and_rest(mut rows: Vec<Row>) -> Result<(Row, Vec<Row>)> {
    let rest = rows.split_off(rows.len().min(1));
    Ok((one(rows)?, rest))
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
