//! [`IdleTime`]: sends keepalives so that the server does not abort a slow batch's transaction as idle.
//!
//! The server's [idle timeout](Transactions::begin_limited) is only long enough for one handler call. A batch makes
//! many calls, and a handler may send no statement at all, so we send keepalives between calls.
//!
//! We do not simply raise the timeout to fit the whole batch, because a frozen process could then hold its locks for
//! hours.

use futures_util::future::BoxFuture;
use inbox_core::Transactions;
use inbox_core::store::internal::IDLE_MARGIN;
use tokio::time::Instant;

use super::transaction::Abort;
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// Tracks how long the transaction may have been idle on the server, starting at the first handler call.
#[derive(Default)]
pub(super) struct IdleTime {
    since: Option<Instant>,
}

impl IdleTime {
    /// Returns whether a keepalive is needed because the next handler call could come close to the idle timeout.
    pub(super) fn needs_reset(&mut self) -> bool {
        let now = Instant::now();
        now - *self.since.get_or_insert(now) > IDLE_MARGIN / 2
    }

    pub(super) fn reset<'a>(&mut self, inbox: &'a AnyInbox, tx: &'a mut AnyTx) -> BoxFuture<'a, Result<(), Abort>> {
        self.since = Some(Instant::now());
        Box::pin(async move {
            let result = with_store_timeout(inbox, inbox.store().keep_open(tx)).await;
            result.map_err(|error| Abort::between_handlers(inbox, error))
        })
    }
}
