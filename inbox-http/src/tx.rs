//! [`Tx`], which gives a handler the open transaction.

use std::error::Error as StdError;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::extract::FromRequestParts;
use axum::http::Extensions;
use axum::http::request::Parts;
use axum::response::Response;
use inbox_core::{Claim, ConsumerGroup, Delivery, Error, ErrorKind, Inbox, InboxStore, Key, Result, Transactions};

use crate::problem;
use crate::shared::Shared;

/// The open transaction of a request, as an extractor for axum's handlers.
///
/// Write the handler's changes through it, and do not commit it or roll it back yourself. The
/// [`IdempotencyLayer`](crate::IdempotencyLayer) commits it if the response's status is below 400. Otherwise, the layer
/// rolls it back.
///
/// Dereferences to the store's transaction. In PostgreSQL, run statements on `&mut **tx`.
///
/// The transaction holds locks and a connection while the handler runs, so do not wait for other services in it.
pub struct Tx<S: InboxStore> {
    /// `None` only while this value is dropped.
    tx: Option<S::Tx>,
    slot: Slot<S>,
}

impl<S: InboxStore> Tx<S> {
    /// Takes the transaction out of the extensions of a request, for services that do not use axum's extractors. When
    /// you drop the returned value, the layer gets the transaction back.
    ///
    /// Returns `None` if there is no transaction, or if it was already taken.
    pub fn take(extensions: &Extensions) -> Option<Self> {
        let slot = extensions.get::<Slot<S>>()?.clone();
        Some(Self {
            tx: Some(slot.take()?),
            slot,
        })
    }
}

impl<S: InboxStore, State: Sync> FromRequestParts<State> for Tx<S> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _state: &State) -> Result<Self, Response> {
        Self::take(&parts.extensions).ok_or_else(|| problem::no_transaction(parts))
    }
}

impl<S: InboxStore> Drop for Tx<S> {
    fn drop(&mut self) {
        self.slot.0.put(self.tx.take());
    }
}

impl<S: InboxStore> Deref for Tx<S> {
    type Target = S::Tx;

    fn deref(&self) -> &S::Tx {
        match &self.tx {
            Some(tx) => tx,
            None => unreachable!("only `drop` takes the transaction"),
        }
    }
}

impl<S: InboxStore> DerefMut for Tx<S> {
    fn deref_mut(&mut self) -> &mut S::Tx {
        match &mut self.tx {
            Some(tx) => tx,
            None => unreachable!("only `drop` takes the transaction"),
        }
    }
}

impl<S: InboxStore> fmt::Debug for Tx<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tx").finish_non_exhaustive()
    }
}

/// Passes a transaction from the layer to the handler and back. If the handler is cancelled, the transaction is dropped
/// with the last clone of the slot, and so rolled back.
pub(crate) struct Slot<S: InboxStore>(Arc<Shared<S::Tx>>);

impl<S: InboxStore> Slot<S> {
    pub(crate) fn new(tx: Option<S::Tx>) -> Self {
        Self(Arc::new(Shared::new(tx)))
    }

    pub(crate) fn take(&self) -> Option<S::Tx> {
        self.0.take()
    }
}

impl<S: InboxStore> Clone for Slot<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// A store whose transactions can be moved. [`Inbox::process`] only lends a transaction to its handler, but [`Tx`] must
/// own it.
pub(crate) struct MovableStore<S>(pub(crate) Inbox<S>);

/// Returns the error for a handler that did not give the transaction back.
fn kept() -> Error {
    let message = "the transaction was still in use after the response, so it was rolled back; drop `Tx` before the \
                   handler returns, and do not move it into a task or a stream";
    Error::new(ErrorKind::TransactionEnded, message)
}

#[async_trait]
impl<S: Transactions> InboxStore for MovableStore<S> {
    type Tx = Option<S::Tx>;

    async fn try_claim(&self, tx: &mut Self::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let tx = tx.as_mut().ok_or_else(kept)?;
        self.0.store().try_claim(tx, group, delivery).await
    }

    async fn write_answer(&self, tx: &mut Self::Tx, key: &Key, answer: &[u8]) -> Result<()> {
        let tx = tx.as_mut().ok_or_else(kept)?;
        self.0.store().write_answer(tx, key, answer).await
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        self.0.store().find_answer(key).await
    }
}

#[async_trait]
impl<S: Transactions> Transactions for MovableStore<S> {
    async fn begin(&self) -> Result<Self::Tx> {
        self.0.store().begin().await.map(Some)
    }

    async fn begin_with_claim(&self, group: &ConsumerGroup, delivery: Delivery) -> Result<(Self::Tx, bool)> {
        let (tx, is_new) = self.0.store().begin_with_claim(group, delivery).await?;
        Ok((Some(tx), is_new))
    }

    async fn commit(&self, tx: Self::Tx) -> Result<()> {
        self.0.store().commit(tx.ok_or_else(kept)?).await
    }

    async fn rollback(&self, tx: Self::Tx) -> Result<()> {
        self.0.store().rollback(tx.ok_or_else(kept)?).await
    }

    async fn ready(&self) -> Result<()> {
        self.0.store().ready().await
    }

    fn retention(&self) -> Option<Duration> {
        self.0.store().retention()
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        self.0.store().classify(error)
    }

    fn longest_wait(&self) -> Duration {
        self.0.store().longest_wait()
    }
}
