//! Begins the store's own transactions, and joins transactions that the application started.

use std::marker::PhantomData;

use inbox_core::{Error, ErrorKind, Result};
use mongodb::ClientSession;
use mongodb::options::{ReadConcern, TransactionOptions};

use super::MongoTx;
use super::early_end::is_in_transaction;
use super::guard::{is_blocked, session_is_blocked};
use super::ops::{Operation, TxOps};
use crate::connection::{Connection, PRIMARY, require_majority};

impl Connection {
    pub(crate) fn transaction_options(&self) -> TransactionOptions {
        TransactionOptions::builder()
            .selection_criteria(PRIMARY)
            .read_concern(ReadConcern::local())
            .write_concern(self.records.write_concern().cloned())
            .build()
    }

    /// Begins a transaction for the store's own use, which no handler sees.
    ///
    /// Its reads on different shards may see different points in time, because it uses the `local` read concern: each
    /// shard takes its snapshot when the transaction first reaches that shard.
    pub(crate) async fn begin_internal(&self) -> Result<MongoTx> {
        self.require_setup().await?;
        MongoTx::begin(self, self.transaction_options()).await
    }

    /// Runs `operation` in a new transaction and commits. Retries write conflicts for up to `longest_wait`.
    pub(crate) async fn transact<'a, T: Send>(&self, operation: impl Operation<'a, T>) -> Result<T> {
        let mut tx = self.begin_internal().await?;
        let result = tx.run(self, operation).await;
        tx.end(result).await
    }

    /// Like [`transact`](Self::transact), but returns `None` on a write conflict instead of retrying.
    pub(crate) async fn try_transact<'a, T: Send>(&self, operation: impl Operation<'a, T>) -> Result<Option<T>> {
        let mut tx = self.begin_internal().await?;
        let result = tx.run_once(self, operation).await;
        match tx.end(result).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(None),
            result => result.map(Some),
        }
    }

    /// Validates the application's session and returns a handle for running store operations in its open transaction.
    pub(crate) async fn ops_in<'t>(&'t self, session: &'t mut ClientSession) -> Result<TxOps<'t, 't>> {
        require_majority(session.client().write_concern())?;
        if is_blocked(session) {
            return Err(session_is_blocked());
        }
        if !is_in_transaction(session).await {
            let message = "the session has no running transaction, so the message would be recorded without its \
                           effects; call `start_transaction` first";
            return Err(Error::new(ErrorKind::TransactionEnded, message));
        }
        self.require_setup().await?;
        Ok(TxOps {
            conn: self,
            session,
            markers: None,
            borrows: PhantomData,
        })
    }
}
