//! Begins transactions, and limits how many are open.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Guards, RedisTx};
use crate::connection::{Connection, Purpose};

/// A semaphore that limits the number of open transactions. Clones share the same permits.
#[derive(Clone)]
pub(crate) struct Permits {
    pub(crate) count: NonZeroUsize,
    pub(crate) timeout: Duration,
    free: Arc<Semaphore>,
}

impl Permits {
    pub(crate) fn new(count: NonZeroUsize, timeout: Duration) -> Self {
        let free = Arc::new(Semaphore::new(count.get().min(Semaphore::MAX_PERMITS)));
        Self { count, timeout, free }
    }

    pub(crate) async fn begin(&self, guards: &Arc<Guards>) -> Result<RedisTx> {
        let permit = self.permit().await?;
        if !guards.supports_multi.load(Ordering::Relaxed) {
            Box::pin(guards.check_multi_support()).await?;
        }
        guards.db.poll_evictions().await;
        let connection = Connection::open(&guards.db.pool, Purpose::Transaction).await?;
        Ok(RedisTx::new(connection, permit, Arc::clone(guards)))
    }

    async fn permit(&self) -> Result<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() {
            return Ok(permit);
        }
        let permit = Arc::clone(&self.free).acquire_owned();
        if let Ok(Ok(permit)) = tokio::time::timeout(self.timeout, permit).await {
            return Ok(permit);
        }
        let message = format!(
            "all {} connections are in use; keep transactions short, do not begin one inside a handler, or raise \
             `max_transactions`",
            self.count
        );
        Err(Error::new(ErrorKind::Busy, message))
    }
}
