//! Connections from the pool.

use inbox_core::{BoxError, Result};

use super::rows;
use crate::driver::{Pool, Query, Row};
use crate::error;

/// A pooled connection that may be in a transaction. Dropping it without calling `release` closes the connection
/// instead of returning it to the pool.
pub(crate) struct Borrowed<P: Pool>(Option<P::Connection>);

impl<P: Pool> Borrowed<P> {
    pub(crate) async fn acquire(pool: &P) -> Result<Self, BoxError> {
        Ok(Self(Some(pool.acquire().await?)))
    }

    pub(crate) fn get(&self) -> &P::Connection {
        self.0.as_ref().unwrap_or_else(|| unreachable!("given back"))
    }

    pub(crate) fn get_mut(&mut self) -> &mut P::Connection {
        self.0.as_mut().unwrap_or_else(|| unreachable!("given back"))
    }

    /// Returns the connection to the pool. The server must have confirmed the end of the transaction.
    pub(crate) fn release(&mut self) {
        self.0 = None;
    }

    /// Runs a whole transaction, and returns the connection to the pool.
    pub(crate) async fn run(mut self, single: SingleQuery<'_>) -> Result<Vec<Row>> {
        let begun = P::begin(self.get_mut(), single.setup).await;
        begun.map_err(error::from_begin::<P::Connection>)?;
        let rows = rows(self.get_mut(), single.query).await?;
        let ended = P::end(self.get_mut(), single.end).await;
        ended.map_err(error::from_statement::<P::Connection>)?;
        self.release();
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

/// A transaction that consists of a single query.
pub(crate) struct SingleQuery<'a> {
    /// The statements to run after `BEGIN`.
    pub(crate) setup: &'a str,
    pub(crate) query: Query<'a>,
    /// The statements that end the transaction. The last one must be `COMMIT` or `ROLLBACK`.
    pub(crate) end: &'a str,
}
