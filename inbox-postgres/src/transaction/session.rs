//! Renews leases, also while handlers occupy the whole pool.

use std::time::Duration;

use inbox_core::Result;

use crate::connection::{Borrowed, Errand, one};
use crate::driver::{Pool, Query, Row};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// How long a renewal waits for the pool before it uses the spare connection.
const POOL_PATIENCE: Duration = Duration::from_millis(50);

/// Returns a statement that gives another transaction the same tables and privileges as this one.
pub(crate) const COPY_SESSION: &str = "\
SELECT format('SELECT set_config(''search_path'', %L, true), set_config(''role'', %L, true)',
              current_setting('search_path'), current_setting('role'))";

impl<P: Pool> PostgresInbox<P> {
    /// Notes the settings of a connection from the pool before the first lease. Hooks of the pool may have set them,
    /// and not all of those can run on a spare connection.
    pub(crate) async fn remember_session(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.shared.session.get().is_none() {
            let statement = one(tx.rows(Query::unprepared(COPY_SESSION)).await?)?.take(0)?;
            self.shared.session.get_or_init(|| statement);
        }
        Ok(())
    }

    /// Like [`run`](Self::run), but does not wait for an exhausted pool.
    pub(crate) async fn run_urgently(&self, query: Query<'_>) -> Result<Vec<Row>> {
        let setup = self.shared.server_limit.lower_to(self.own_idle_limit()) + &self.shared.with_indexes;
        let mut errand = Errand {
            setup: &setup,
            query,
            end: "COMMIT",
        };
        if let Ok(Ok(conn)) = tokio::time::timeout(POOL_PATIENCE, Borrowed::acquire(self.pool())).await {
            return conn.run(errand).await;
        }
        let session = self.shared.session.get().map_or("", String::as_str);
        let setup = format!("{}; {session}", errand.setup);
        errand.setup = &setup;
        self.shared.spares.renewals.run(self.pool(), errand).await
    }
}
