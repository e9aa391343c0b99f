//! [`AnyPool`]: a pool without its type. So the work on connections outside the pool is compiled only once.

use std::pin::Pin;

use inbox_core::{BoxError, Error, Result, async_trait};

use super::borrowed::{Borrowed, SingleQuery};
use crate::driver::{Listener, Pool, Row, SpareConnection};
use crate::error;

/// See [`Pool`] for the methods of the same names.
#[async_trait]
pub(crate) trait AnyPool: Send + Sync {
    async fn open_spare(&self) -> Result<Option<SpareConnection>, BoxError>;
    async fn open_listener(&self) -> Result<Option<Box<dyn Listener>>, BoxError>;
    fn has_closed(&self) -> bool;

    /// Runs a transaction on a connection from the pool.
    async fn run(&self, single: SingleQuery<'_>) -> Result<Vec<Row>>;

    fn begin_error(&self, error: BoxError) -> Error;
    fn statement_error(&self, error: BoxError) -> Error;
}

#[async_trait]
impl<P: Pool> AnyPool for P {
    async fn open_spare(&self) -> Result<Option<SpareConnection>, BoxError> {
        Pool::open_spare(self).await
    }

    async fn open_listener(&self) -> Result<Option<Box<dyn Listener>>, BoxError> {
        Pool::open_listener(self).await
    }

    fn has_closed(&self) -> bool {
        Pool::has_closed(self)
    }

    async fn run(&self, single: SingleQuery<'_>) -> Result<Vec<Row>> {
        let conn = Borrowed::acquire(self).await;
        conn.map_err(error::from_begin::<P::Connection>)?.run(single).await
    }

    fn begin_error(&self, error: BoxError) -> Error {
        error::from_begin::<P::Connection>(error)
    }

    fn statement_error(&self, error: BoxError) -> Error {
        error::from_statement::<P::Connection>(error)
    }
}

/// The caller of an `async fn` compiles its body again, so the large ones return this.
pub(crate) type Boxed<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;
