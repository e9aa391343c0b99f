//! Warns about Citus setups in which a handler's writes can be applied twice, or transactions fail.

use std::sync::atomic::Ordering;

use inbox_core::{Health, Result};

use super::probe::probe;
use super::two_phase::check_triggers;
use crate::driver::Pool;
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

enum Node {
    Coordinator,
    Worker,
}

impl<P: Pool> Maintenance<'_, P> {
    /// Adds warnings about the Citus setup to `health`. Call this only if Citus is installed. `tx` must not have
    /// written anything yet, because a failed query here rolls it back.
    pub(super) async fn check_citus(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        self.check_citus_node(tx, health).await?;
        Self::check_citus_settings(tx, health).await
    }

    /// Adds the warning that applies to the connected node, if any, and returns the node's role.
    async fn check_citus_node(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<Node> {
        if probe(tx, "the Citus node's role", IS_WORKER).await?.is_empty() {
            check_triggers(&self.db.names, tx, health).await?;
            Ok(Node::Coordinator)
        } else {
            // This is a worker, so skip `check_triggers`. Its advice to install triggers would not help, and the SQL
            // that it suggests must not run on a worker.
            health.warning(
                "the connection goes to a Citus worker: each node has separate inbox tables, so a message can be \
                 processed once per node",
                "connect only to the coordinator, and do not run `setup` on a worker",
            );
            Ok(Node::Worker)
        }
    }

    async fn check_citus_settings(tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        if !probe(tx, "the Citus settings", PROPAGATES_SET).await?.is_empty() {
            health.warning(
                "citus.propagate_set_commands is local, which breaks chained and strict transactions",
                "set citus.propagate_set_commands = 'none' for this role",
            );
        }
        Ok(())
    }

    /// Logs the findings of [`check_citus`](Self::check_citus), once per store. Later calls send no queries, because
    /// every readiness probe calls this method.
    pub(super) async fn warn_of_citus(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.state.has_checked_citus.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let mut health = Health::new();
        let node = self.check_citus_node(tx, &mut health).await?;
        if let Some(finding) = health.findings().first() {
            match node {
                Node::Worker => tracing::warn!(
                    code = "citus_worker_connection",
                    help = "Point the database URL at the Citus coordinator, and do not run `setup` on a worker. If \
                            consumers have used several nodes, check your data for repeated effects. See \
                            docs/src/stores/citus.md.",
                    "connected to a Citus worker; each node has separate inbox tables, so a message can be processed \
                     once per node"
                ),
                Node::Coordinator => tracing::warn!(
                    code = "citus_trigger_missing",
                    reason = %finding.problem,
                    help = format!("To repair it, {}", finding.remedy),
                    "the trigger that forces Citus to use two-phase commit is missing or broken; effects can repeat"
                ),
            }
        }
        let mut health = Health::new();
        Self::check_citus_settings(tx, &mut health).await?;
        if !health.findings().is_empty() {
            tracing::warn!(
                code = "citus_set_propagation",
                help = "Run `ALTER ROLE name SET citus.propagate_set_commands = 'none'` for the service's database \
                        role, and restart the service. Failed transactions roll back; check `inbox pending list` for \
                        dead letters to retry.",
                "`citus.propagate_set_commands` is `local`, which can make the inbox's transactions fail"
            );
        }
        Ok(())
    }
}
