//! [`Spare`]: a connection for work that cannot wait for the pool.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Error, ErrorKind};
use tokio::sync::Mutex;

use crate::any_pool::{AnyPool, Boxed};
use crate::connection::Errand;
use crate::driver::{Row, SpareConnection};

/// At most one connection outside the pool, which is opened on demand and closed soon after.
#[derive(Default)]
pub(crate) struct Spare(Arc<Mutex<Option<SpareConnection>>>);

impl Spare {
    /// Short, so that the connection neither goes stale nor outlives a closed pool for long. `DROP DATABASE` waits five
    /// seconds for it.
    const LIFETIME: Duration = Duration::from_secs(3);

    /// How long an errand may take, including its wait for earlier ones.
    const PATIENCE: Duration = Duration::from_secs(5);

    /// Runs a transaction on the spare connection. Uses the pool if none can be opened, for example because the server
    /// allows no more connections.
    pub(crate) fn run<'a>(&'a self, pool: &'a dyn AnyPool, errand: Errand<'a>) -> Boxed<'a, Vec<Row>> {
        let run = async move {
            let mut slot = self.0.lock().await;
            if slot.is_none() {
                *slot = self.open(pool).await;
            }
            // The connection is out of its slot during the transaction, so an error or a dropped future closes it.
            let Some(mut conn) = slot.take() else {
                drop(slot);
                return pool.run(errand).await;
            };
            let begun = conn.run(&format!("BEGIN; {}", errand.setup)).await;
            begun.map_err(|error| pool.error_of_begin(error))?;
            let of_statement = |error| pool.error_of_statement(error);
            let rows = conn.query(errand.query).await.map_err(of_statement)?;
            conn.run(errand.end).await.map_err(of_statement)?;
            *slot = Some(conn);
            Ok(rows)
        };
        Box::pin(async {
            let late = |_| Error::new(ErrorKind::Unavailable, "the database did not answer in time");
            tokio::time::timeout(Self::PATIENCE, run).await.map_err(late)?
        })
    }

    async fn open(&self, pool: &dyn AnyPool) -> Option<SpareConnection> {
        let opened = tokio::time::timeout(Self::PATIENCE / 2, pool.open_spare()).await;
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
