//! [`SpareSlot`]: a connection for work that cannot wait for the pool.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;

use super::any_pool::{AnyPool, Boxed};
use super::borrowed::SingleQuery;
use crate::driver::{Row, SpareConnection};
use crate::error;

/// At most one connection outside the pool, which is opened on demand and closed soon after.
#[derive(Default)]
pub(crate) struct SpareSlot(Arc<Mutex<Option<SpareConnection>>>);

impl SpareSlot {
    /// Short, so that the connection neither goes stale nor outlives a closed pool for long. `DROP DATABASE` waits five
    /// seconds for it.
    const LIFETIME: Duration = Duration::from_secs(3);

    /// How long a transaction may take, including its wait for earlier ones.
    const TIME_LIMIT: Duration = Duration::from_secs(5);

    /// Runs a transaction on the spare connection. Uses the pool if none can be opened, for example because the server
    /// allows no more connections.
    pub(crate) fn run<'a>(&'a self, pool: &'a dyn AnyPool, single: SingleQuery<'a>) -> Boxed<'a, Vec<Row>> {
        let run = async move {
            let mut slot = self.0.lock().await;
            if slot.is_none() {
                *slot = self.open(pool).await;
            }
            // The connection is out of its slot during the transaction, so an error or a dropped future closes it.
            let Some(mut conn) = slot.take() else {
                drop(slot);
                return pool.run(single).await;
            };
            let begun = conn.run(&format!("BEGIN; {}", single.setup)).await;
            begun.map_err(|error| pool.error_of_begin(error))?;
            let of_statement = |error| pool.error_of_statement(error);
            let rows = conn.query(single.query).await.map_err(of_statement)?;
            conn.run(single.end).await.map_err(of_statement)?;
            *slot = Some(conn);
            Ok(rows)
        };
        Box::pin(async { timeout(Self::TIME_LIMIT, run).await.map_err(|_| error::no_answer())? })
    }

    async fn open(&self, pool: &dyn AnyPool) -> Option<SpareConnection> {
        let opened = timeout(Self::TIME_LIMIT / 2, pool.open_spare()).await;
        let conn = match opened.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(conn) => conn?,
            Err(error) => {
                tracing::warn!(%error, "cannot open a spare connection; waiting for the pool instead");
                return None;
            }
        };
        let slot = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(Self::LIFETIME).await;
            if let Some(slot) = slot.upgrade() {
                *slot.lock().await = None;
            }
        });
        Some(conn)
    }
}
