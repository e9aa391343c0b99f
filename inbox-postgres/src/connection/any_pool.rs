//! [`AnyPool`], a type-erased pool. The code that manages dedicated (non-pooled) connections uses it instead of a
//! generic parameter, so that this code is compiled once rather than once per driver.

use std::pin::Pin;

use inbox_core::{BoxError, Error, Result, async_trait};

use super::borrowed::{Borrowed, SingleQuery};
use crate::driver::{Listener, Pool, Row, SpareConnection};
use crate::error;

/// A dyn-compatible subset of [`Pool`]. See that trait for the methods that are not documented here.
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

/// A boxed future. Large functions return this to reduce compile times, because the body of an `async fn` is compiled
/// again in the calling crate.
pub(crate) type Boxed<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;
