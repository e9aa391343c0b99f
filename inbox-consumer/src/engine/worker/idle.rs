//! [`IdleTime`]: keeps the server from ending the transaction of a slow batch.
//!
//! The [idle limit](Transactions::begin_limited) has room for one call of a handler, and handlers need not send a statement.
//! With room for all calls, a frozen process could keep its locks for hours.

use futures_util::future::BoxFuture;
use inbox_core::Transactions;
use inbox_core::store::internal::IDLE_MARGIN;
use tokio::time::Instant;

use super::guard::classify;
use super::transaction::Abort;
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// For how long the server may not have heard of a transaction. It counts from the first handler on.
#[derive(Default)]
pub(super) struct IdleTime {
    since: Option<Instant>,
}

impl IdleTime {
    /// Returns whether the next handler could come close to the idle limit.
    pub(super) fn needs_reset(&mut self) -> bool {
        let now = Instant::now();
        now - *self.since.get_or_insert(now) > IDLE_MARGIN / 2
    }

    pub(super) fn reset<'a>(&mut self, inbox: &'a AnyInbox, tx: &'a mut AnyTx) -> BoxFuture<'a, Result<(), Abort>> {
        self.since = Some(Instant::now());
        Box::pin(async move {
            let result = with_store_timeout(inbox, inbox.store().keep_open(tx)).await;
            // Handlers have run, so the rollback must find out whether one of them has ended the transaction.
            result.map_err(|error| Abort::Application(classify(inbox, error.into())))
        })
    }
}
