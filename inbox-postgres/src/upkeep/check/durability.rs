//! Finds the settings and tables that can lose commits or repeat effects, and therefore prevent startup.

use inbox_core::{Error, ErrorKind, Health, Result, Risk};

use super::citus::HAS_CITUS;
use super::probe::probe;
use crate::driver::Pool;
use crate::transaction::PostgresTx;
use crate::upkeep::Maintenance;

impl<P: Pool> Maintenance<'_, P> {
    pub(crate) async fn check_durability(&self, health: &mut Health) -> Result<()> {
        let mut tx = self.db.begin_read_committed().await?;
        let query = format!("SELECT {}", self.durability_column());
        if let Some(mut row) = probe(&mut tx, "the durability settings", &query).await?.pop() {
            self.report_durability(&row.take::<String>(0)?, &mut tx, health).await?;
        }
        tx.rollback().await
    }

    /// Returns one expression for all settings, so that the health check can add it to a query that it sends anyway.
    /// Works even if the inbox's tables don't exist.
    pub(super) fn durability_column(&self) -> String {
        format!(
            "json_build_array(current_setting('fsync') = 'off', current_setting('synchronous_commit') = 'off',
                 ARRAY({}), {HAS_CITUS})::text",
            self.state.lookups.unlogged
        )
    }

    /// Reports the risks in the value of a [`durability_column`](Self::durability_column). `tx` must not have written
    /// anything yet, because a failed query here rolls it back.
    pub(super) async fn report_durability(
        &self,
        value: &str,
        tx: &mut PostgresTx<P>,
        health: &mut Health,
    ) -> Result<()> {
        let invalid = |error| Error::new(ErrorKind::Store, "the database returned invalid settings").with_source(error);
        let (skips_fsync, commits_asynchronously, unlogged, has_citus): (bool, bool, Vec<String>, bool) =
            serde_json::from_str(value).map_err(invalid)?;
        let risks = self.state.accepted_risks;
        if skips_fsync {
            risks.report(
                health,
                Risk::LossOnPowerFailure,
                "fsync is off: a crash of the machine can lose or corrupt committed data",
                "set fsync = on in postgresql.conf",
            );
        }
        if commits_asynchronously {
            risks.report(
                health,
                Risk::LossOnCrash,
                "synchronous_commit is off: a crash of the server can lose the effects of acknowledged messages",
                "set synchronous_commit = on for this role or database",
            );
        }
        for table in unlogged {
            risks.report(
                health,
                Risk::UnloggedTables,
                &format!("the table {table} is unlogged: a crash of the server or a failover empties it"),
                &format!("run ALTER TABLE {table} SET LOGGED"),
            );
        }
        if has_citus {
            self.check_citus_node(tx, health).await?;
        }
        Ok(())
    }
}
