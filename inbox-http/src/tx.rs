//! [`Tx`], which gives a handler the open transaction.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::extract::FromRequestParts;
use axum::http::Extensions;
use axum::http::request::Parts;
use axum::response::Response;
use inbox_core::{InboxStore, Result};

use crate::on_demand::TxSignal;
use crate::problem;

/// An axum extractor for the request's open transaction.
///
/// Make the handler's changes through this transaction, and do not commit or roll it back yourself. The
/// [`IdempotencyLayer`](crate::IdempotencyLayer) commits if the response status is below 400, and rolls back otherwise.
///
/// Dereferences to the store's transaction. In PostgreSQL, run statements on `&mut **tx`.
///
/// Pass `&mut tx` to `Inbox::enqueue` and `Outbox::send`. With the PostgreSQL and MySQL stores, this requires their
/// `http` feature, which `inbox-pattern` enables. Without the feature, pass `&mut *tx`.
///
/// The transaction holds locks and a connection while the handler runs, so avoid waiting for other services.
pub struct Tx<S: InboxStore> {
    /// `None` only during `drop`.
    tx: Option<S::Tx>,
    slot: TxSlot<S>,
}

impl<S: InboxStore> Tx<S> {
    /// Takes the transaction out of the extensions of a request, for services that do not use axum's extractors. When
    /// you drop the returned value, the layer gets the transaction back.
    ///
    /// Returns `None` if there is no transaction, if it was already taken, or if it has timed out.
    pub fn take(extensions: &Extensions) -> Option<Self> {
        let slot = extensions.get::<TxSlot<S>>()?.clone();
        Some(Self {
            tx: Some(slot.lend()?),
            slot,
        })
    }
}

impl<S: InboxStore, State: Sync> FromRequestParts<State> for Tx<S> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _state: &State) -> Result<Self, Response> {
        if let Some(tx) = Self::take(&parts.extensions) {
            return Ok(tx);
        }
        if parts.extensions.get::<TxSlot<S>>().is_some_and(|slot| !slot.is_used()) {
            return Err(problem::transaction_timed_out());
        }
        match parts.extensions.get::<TxSignal>() {
            Some(signal) => signal.request_tx().await,
            None => Err(problem::no_transaction(parts)),
        }
    }
}

impl<S: InboxStore> Drop for Tx<S> {
    fn drop(&mut self) {
        self.slot.put(self.tx.take());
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

/// Passes a transaction from the layer to the handler and back. If the handler is cancelled, dropping the last clone of
/// the slot drops the transaction, which rolls it back.
pub(crate) struct TxSlot<S: InboxStore>(Arc<Mutex<Slot<S::Tx>>>);

struct Slot<T> {
    tx: Option<T>,
    is_used: bool,
}

impl<S: InboxStore> TxSlot<S> {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Slot {
            tx: None,
            is_used: false,
        })))
    }

    pub(crate) fn put(&self, tx: Option<S::Tx>) {
        self.lock().tx = tx;
    }

    /// Takes the transaction out for the layer.
    pub(crate) fn take(&self) -> Option<S::Tx> {
        self.lock().tx.take()
    }

    /// Takes the transaction out for the handler.
    fn lend(&self) -> Option<S::Tx> {
        let mut slot = self.lock();
        slot.is_used |= slot.tx.is_some();
        slot.tx.take()
    }

    /// Returns whether the handler has ever had the transaction.
    pub(crate) fn is_used(&self) -> bool {
        self.lock().is_used
    }

    fn lock(&self) -> MutexGuard<'_, Slot<S::Tx>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: InboxStore> Clone for TxSlot<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}
