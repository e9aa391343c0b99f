//! [`TxOps`], the store's operations in an open transaction.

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

/// An open transaction, for the time `'t` of one operation. The operation may borrow what lives for `'a`.
pub(crate) struct TxOps<'t, 'a> {
    pub(crate) conn: &'t Connection,
    pub(crate) session: &'t mut ClientSession,
    /// `None` in the caller's transaction. Its commit is never too early, and the driver does not tell it from the
    /// session's next one.
    pub(crate) markers: Option<&'t mut EarlyCommitMarkers>,
    pub(crate) borrows: PhantomData<&'t &'a ()>,
}

/// An operation that can run again in a new transaction.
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
