//! [`Work`], the store's operations in an open transaction, and the transactions that the store begins for itself.

use std::marker::PhantomData;

use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use inbox_core::{ErrorKind, Result};
use mongodb::bson::Document;
use mongodb::options::{Hint, ReadConcern};
use mongodb::{ClientSession, Collection};
use serde::de::DeserializeOwned;

use crate::early_end::Witness;
use crate::record::Stamp;
use crate::traces::Traces;
use crate::{MongoInbox, MongoTx};

/// So that a cursor needs no second round trip. The server still limits the bytes of an answer.
const WHOLE_RESULT: u32 = 1_000_000;

/// An open transaction, for the time `'t` of one operation. The operation may borrow what lives for `'a`.
pub(crate) struct Work<'t, 'a> {
    pub(crate) store: &'t MongoInbox,
    pub(crate) session: &'t mut ClientSession,
    pub(crate) owner: Owner<'t>,
    pub(crate) borrows: PhantomData<&'t &'a ()>,
}

/// Who has begun a transaction.
pub(crate) enum Owner<'t> {
    Store {
        stamp: Stamp,
        witness: &'t mut Option<Witness>,
        traces: &'t mut Traces,
    },
    /// The driver does not tell one transaction of a session from the next, so the store knows nothing about it.
    Caller,
}

/// An operation that can run again in a new transaction.
pub(crate) trait Operation<'a, T>: for<'t> Fn(Work<'t, 'a>) -> BoxFuture<'t, Result<T>> + Send + Sync {}

impl<'a, T, F> Operation<'a, T> for F where F: for<'t> Fn(Work<'t, 'a>) -> BoxFuture<'t, Result<T>> + Send + Sync {}

impl Work<'_, '_> {
    /// Runs a pipeline in the transaction. It always names its index, because the server would keep a plan that it has
    /// chosen while the collection was empty.
    pub(crate) async fn read<T: DeserializeOwned + Send + Sync + Unpin>(
        &mut self,
        collection: &Collection<Document>,
        index: Hint,
        pipeline: Vec<Document>,
    ) -> mongodb::error::Result<Vec<T>> {
        let read = collection.aggregate(pipeline).hint(index).batch_size(WHOLE_RESULT);
        let mut cursor = read.with_type::<T>().session(&mut *self.session).await?;
        cursor.stream(self.session).try_collect().await
    }
}

/// Like [`Work::read`], but outside a transaction. Sees only what a majority has.
pub(crate) async fn read<T: DeserializeOwned + Send + Sync + Unpin>(
    collection: &Collection<Document>,
    index: Hint,
    pipeline: Vec<Document>,
) -> mongodb::error::Result<Vec<T>> {
    let read = collection.aggregate(pipeline).hint(index).batch_size(WHOLE_RESULT);
    read.with_type::<T>().await?.try_collect().await
}

impl MongoInbox {
    /// Begins a transaction without a handler. It reads the latest data of each shard when it first gets there.
    pub(crate) async fn begin_own(&self) -> Result<MongoTx> {
        self.require_setup().await?;
        let mut options = self.0.transaction.clone();
        options.read_concern = Some(ReadConcern::local());
        MongoTx::begin(self, options).await
    }

    /// Runs an operation in a transaction of its own, and waits for others that are in its way.
    pub(crate) async fn transact<'a, T: Send>(&self, operation: impl Operation<'a, T>) -> Result<T> {
        let mut tx = self.begin_own().await?;
        let result = tx.run(self, operation).await;
        tx.end(result).await
    }

    /// Like [`transact`](Self::transact), but returns `None` instead of waiting.
    pub(crate) async fn try_transact<'a, T: Send>(&self, operation: impl Operation<'a, T>) -> Result<Option<T>> {
        let mut tx = self.begin_own().await?;
        let result = tx.run_once(self, &operation).await;
        match tx.end(result).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(None),
            result => result.map(Some),
        }
    }
}
