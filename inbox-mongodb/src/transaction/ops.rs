//! [`TxOps`], the handle through which the store reads and writes in an open transaction.

use std::marker::PhantomData;

use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use inbox_core::Result;
use mongodb::bson::Document;
use mongodb::{ClientSession, Collection};
use serde::de::DeserializeOwned;

use super::markers::EarlyCommitMarkers;
use crate::connection::{Connection, aggregate};
use crate::schema::Index;

/// An open transaction, borrowed for one store operation. `'t` is the duration of the operation, and `'a` is the
/// lifetime of the data that the operation captures.
pub(crate) struct TxOps<'t, 'a> {
    pub(crate) conn: &'t Connection,
    pub(crate) session: &'t mut ClientSession,
    /// The state for detecting that a handler has committed the store's transaction itself.
    ///
    /// `None` if the application started the transaction, because the application may then commit whenever it likes. We
    /// could not keep per-transaction state there anyway, because the driver does not tell us when the session starts a
    /// new transaction.
    pub(crate) markers: Option<&'t mut EarlyCommitMarkers>,
    pub(crate) borrows: PhantomData<&'t &'a ()>,
}

/// A store operation. It is `Fn` so that it can be retried in a new transaction after a write conflict.
pub(crate) trait Operation<'a, T>:
    for<'t> Fn(&'t mut TxOps<'t, 'a>) -> BoxFuture<'t, Result<T>> + Send + Sync
{
}

impl<'a, T, F> Operation<'a, T> for F where
    F: for<'t> Fn(&'t mut TxOps<'t, 'a>) -> BoxFuture<'t, Result<T>> + Send + Sync
{
}

impl TxOps<'_, '_> {
    /// Runs a pipeline in the transaction.
    pub(crate) async fn read<T: DeserializeOwned + Send + Sync + Unpin>(
        &mut self,
        collection: &Collection<Document>,
        index: Index,
        pipeline: Vec<Document>,
    ) -> mongodb::error::Result<Vec<T>> {
        let read = aggregate(collection, index, pipeline);
        let mut cursor = read.with_type::<T>().session(&mut *self.session).await?;
        cursor.stream(self.session).try_collect().await
    }
}
