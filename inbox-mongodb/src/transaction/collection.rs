//! [`TxCollection`], a collection handle that is bound to a transaction.

use std::borrow::Borrow;
use std::fmt;

use futures_util::TryStreamExt;
use mongodb::bson::Document;
use mongodb::error::{Error, Result};
use mongodb::options::UpdateModifications;
use mongodb::results::{DeleteResult, InsertManyResult, InsertOneResult, UpdateResult};
use mongodb::{ClientSession, Collection};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::MongoTx;
use crate::error::{ErrorClass, code_of, convert, to_handler_error};

/// A collection whose operations all run in one [`MongoTx`], so that you cannot forget to pass the session.
///
/// The methods mirror those of `mongodb::Collection`. To set other options, use [`MongoTx::session`].
///
/// # Errors
///
/// All methods return the driver's errors. After a server or network error, the transaction cannot be committed. Return
/// the error from your handler, and the inbox retries the handler if the cause is transient.
///
/// # Cancel safety
///
/// If you drop the future of a method, the transaction can only be rolled back.
pub struct TxCollection<'t, T: Send + Sync> {
    tx: &'t mut MongoTx,
    collection: Collection<T>,
}

#[allow(clippy::missing_errors_doc, reason = "the type describes them")]
impl<'t, T: Send + Sync> TxCollection<'t, T> {
    pub(crate) const fn new(tx: &'t mut MongoTx, collection: Collection<T>) -> Self {
        Self { tx, collection }
    }

    async fn enter(&mut self) -> Result<(&Collection<T>, &mut ClientSession)> {
        let entered = self.tx.enter().await;
        entered.map_err(|ended| to_handler_error(&ended))?;
        Ok((&self.collection, self.tx.session.get()))
    }

    /// Ends the operation. Stores a server or network error in the transaction, so that the commit fails even if the
    /// handler ignores the error.
    fn leave<R>(&mut self, result: Result<R>) -> Result<R> {
        let is_final = |error: &&Error| code_of(error).is_some() || ErrorClass::of(error) == ErrorClass::NoResponse;
        let failure = result.as_ref().err().filter(is_final);
        let name = self.collection.name();
        self.tx
            .leave(failure.map(|error| convert(&format!("use the collection {name}"), error)));
        result
    }

    /// Updates the first document that matches `filter`.
    pub async fn update_one(
        &mut self,
        filter: Document,
        update: impl Into<UpdateModifications>,
    ) -> Result<UpdateResult> {
        let (collection, session) = self.enter().await?;
        let result = collection.update_one(filter, update).session(session).await;
        self.leave(result)
    }

    /// Updates the first document that matches `filter`, or inserts one if none matches.
    pub async fn upsert_one(
        &mut self,
        filter: Document,
        update: impl Into<UpdateModifications>,
    ) -> Result<UpdateResult> {
        let (collection, session) = self.enter().await?;
        let result = collection
            .update_one(filter, update)
            .upsert(true)
            .session(session)
            .await;
        self.leave(result)
    }

    /// Updates all documents that match `filter`.
    pub async fn update_many(
        &mut self,
        filter: Document,
        update: impl Into<UpdateModifications>,
    ) -> Result<UpdateResult> {
        let (collection, session) = self.enter().await?;
        let result = collection.update_many(filter, update).session(session).await;
        self.leave(result)
    }

    /// Deletes the first document that matches `filter`.
    pub async fn delete_one(&mut self, filter: Document) -> Result<DeleteResult> {
        let (collection, session) = self.enter().await?;
        let result = collection.delete_one(filter).session(session).await;
        self.leave(result)
    }

    /// Deletes all documents that match `filter`.
    pub async fn delete_many(&mut self, filter: Document) -> Result<DeleteResult> {
        let (collection, session) = self.enter().await?;
        let result = collection.delete_many(filter).session(session).await;
        self.leave(result)
    }

    /// Counts the documents that match `filter`.
    pub async fn count_documents(&mut self, filter: Document) -> Result<u64> {
        let (collection, session) = self.enter().await?;
        let result = collection.count_documents(filter).session(session).await;
        self.leave(result)
    }

    /// Runs a pipeline, and returns all its results.
    pub async fn aggregate(&mut self, pipeline: impl IntoIterator<Item = Document>) -> Result<Vec<Document>> {
        let (collection, session) = self.enter().await?;
        let result = match collection.aggregate(pipeline).session(&mut *session).await {
            Ok(mut cursor) => cursor.stream(session).try_collect().await,
            Err(error) => Err(error),
        };
        self.leave(result)
    }
}

#[allow(clippy::missing_errors_doc, reason = "the type describes them")]
impl<T: Serialize + Send + Sync> TxCollection<'_, T> {
    /// Inserts a document.
    pub async fn insert_one(&mut self, document: impl Borrow<T>) -> Result<InsertOneResult> {
        let (collection, session) = self.enter().await?;
        let result = collection.insert_one(document).session(session).await;
        self.leave(result)
    }

    /// Inserts documents. There must be at least one.
    pub async fn insert_many(
        &mut self,
        documents: impl IntoIterator<Item = impl Borrow<T>>,
    ) -> Result<InsertManyResult> {
        let (collection, session) = self.enter().await?;
        let result = collection.insert_many(documents).session(session).await;
        self.leave(result)
    }

    /// Replaces the first document that matches `filter`.
    pub async fn replace_one(&mut self, filter: Document, replacement: impl Borrow<T>) -> Result<UpdateResult> {
        let (collection, session) = self.enter().await?;
        let result = collection.replace_one(filter, replacement).session(session).await;
        self.leave(result)
    }
}

#[allow(clippy::missing_errors_doc, reason = "the type describes them")]
impl<T: DeserializeOwned + Send + Sync> TxCollection<'_, T> {
    /// Returns the first document that matches `filter`. This takes no lock.
    pub async fn find_one(&mut self, filter: Document) -> Result<Option<T>> {
        let (collection, session) = self.enter().await?;
        let result = collection.find_one(filter).session(session).await;
        self.leave(result)
    }

    /// Returns all documents that match `filter`. This takes no lock.
    pub async fn find(&mut self, filter: Document) -> Result<Vec<T>> {
        let (collection, session) = self.enter().await?;
        let result = match collection.find(filter).session(&mut *session).await {
            Ok(mut cursor) => cursor.stream(session).try_collect().await,
            Err(error) => Err(error),
        };
        self.leave(result)
    }

    /// Updates the first document that matches `filter`. Like the driver, returns the document as it was **before** the
    /// update.
    pub async fn find_one_and_update(
        &mut self,
        filter: Document,
        update: impl Into<UpdateModifications>,
    ) -> Result<Option<T>> {
        let (collection, session) = self.enter().await?;
        let result = collection.find_one_and_update(filter, update).session(session).await;
        self.leave(result)
    }
}

impl<T: Send + Sync> fmt::Debug for TxCollection<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TxCollection").field(&self.collection.name()).finish()
    }
}
