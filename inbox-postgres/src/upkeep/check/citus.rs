//! Finds Citus setups in which a handler's writes can be applied twice, or transactions fail.

use std::sync::atomic::Ordering;

use inbox_core::{Health, Result, Risk};

use super::probe::probe;
use super::two_phase::check_triggers;
use crate::driver::{Connection, Pool};
use crate::transaction::PostgresTx;
use crate::upkeep::Maintenance;

/// A condition that holds if Citus is installed. It cannot fail, so callers add it to a query that they send anyway.
pub(super) const HAS_CITUS: &str = "to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL";

/// Returns a row if the server is a Citus worker. The `EXISTS` rules out a standalone server with no registered nodes,
/// on which `citus_is_coordinator` is also false.
const IS_WORKER: &str = "\
SELECT 'worker'::text
WHERE NOT pg_catalog.citus_is_coordinator() AND EXISTS (SELECT FROM pg_catalog.pg_dist_node)";

const PROPAGATES_SET: &str =
    "SELECT 'local'::text WHERE current_setting('citus.propagate_set_commands', true) = 'local'";

impl<P: Pool> Maintenance<'_, P> {
    /// Reports the risk that applies to the connected node, if any. Call this only if Citus is installed. Each query
    /// is a [`probe`].
    pub(super) async fn check_citus_node(&self, conn: &mut impl Connection, health: &mut Health) -> Result<()> {
        let risks = self.state.accepted_risks;
        if probe(conn, "the Citus node's role", IS_WORKER).await?.is_empty() {
            return check_triggers(&self.db.names, risks, conn, health).await;
        }
        // This is a worker, so skip `check_triggers`. Its advice to install triggers would not help, and the SQL that
        // it suggests must not run on a worker.
        risks.report(
            health,
            Risk::SplitBrain,
            "the connection goes to a Citus worker: each node has separate inbox tables, so a message can be processed \
             once per node",
            "connect only to the coordinator, and do not run `setup` on a worker",
        );
        Ok(())
    }

    pub(super) async fn check_citus_settings(tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        if !probe(tx.conn(), "the Citus settings", PROPAGATES_SET).await?.is_empty() {
            health.warning(
                "citus.propagate_set_commands is local, which breaks chained and strict transactions",
                "set citus.propagate_set_commands = 'none' for this role",
            );
        }
        Ok(())
    }

    /// Logs the finding of [`check_citus_settings`](Self::check_citus_settings), once per store. Later calls send no
    /// queries, because every readiness probe calls this method.
    pub(super) async fn warn_of_citus(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.state.has_checked_citus.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let mut health = Health::new();
        Self::check_citus_settings(tx, &mut health).await?;
        if !health.findings().is_empty() {
            log_set_propagation();
        }
        Ok(())
    }
}

fn log_set_propagation() {
    tracing::warn!(
        code = "citus_set_propagation",
        help = "Run `ALTER ROLE name SET citus.propagate_set_commands = 'none'` for the service's database \
                role, and restart the service. Failed transactions roll back; check `inbox pending list` for \
                dead letters to retry.",
        "`citus.propagate_set_commands` is `local`, which can make the inbox's transactions fail"
    );
}
