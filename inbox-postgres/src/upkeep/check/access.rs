//! Checks the role's privileges and row-level security up front, so that problems don't first surface on a real
//! message.

use inbox_core::{ConsumerGroup, Health, Result};

use super::catalog::{catalog_row, take_list};
use crate::driver::{Pool, Row};
use crate::schema::catalog::ROW_SECURITY_REMEDY;
use crate::transaction::{DECLARE_GUARD, PostgresTx, replicas};
use crate::upkeep::Maintenance;

fn row_security_problem(table: &str) -> String {
    format!(
        "row security can hide rows of {table} from this role: their messages would never be processed or published"
    )
}

impl<P: Pool> Maintenance<'_, P> {
    /// Checks the privileges that a consumer needs beyond claiming a message. Runs the pending table's insert and
    /// delete statements with an empty batch, and then [`try_guards`](Self::try_guards). Roll back `tx` afterwards.
    pub(crate) async fn try_privileges(&self, tx: &mut PostgresTx<P>, has_standbys: bool) -> Result<()> {
        let group = ConsumerGroup::new("inbox check")?;
        self.messages.park_chunk(tx, &group, &[]).await?;
        self.messages.settle_all(tx, &group, &[]).await?;
        self.try_guards(tx, has_standbys).await
    }

    /// Checks that the role may run the statements that protect a commit:
    ///
    /// - declaring the cursor that blocks a handler's own `COMMIT` (`tx` must not have that cursor yet)
    /// - querying a transaction's status
    /// - waiting for standbys
    ///
    /// Roll back `tx` afterwards.
    pub(crate) async fn try_guards(&self, tx: &mut PostgresTx<P>, has_standbys: bool) -> Result<()> {
        let confirmation = has_standbys.then(replicas::confirmation).unwrap_or_default();
        let status = "SELECT pg_catalog.txid_status(txid_current_if_assigned())";
        tx.run(&format!("{DECLARE_GUARD}; {status}; {confirmation}")).await
    }

    /// Reports access problems that cause no error when a message is claimed: rows hidden by row security, a missing
    /// DELETE privilege, and roles with unintended write access.
    pub(crate) fn report_access(&self, catalog: &mut Row, health: &mut Health) -> Result<()> {
        let names = &self.db.names;
        for table in &take_list(catalog, catalog_row::WITH_HIDDEN_ROWS)? {
            health.fault(row_security_problem(table), ROW_SECURITY_REMEDY);
        }
        if !catalog.take::<bool>(catalog_row::MAY_PURGE)? {
            let remedy = format!("grant DELETE on {}, unless another role purges", names.table);
            health.warning("this role cannot delete records: purges fail", remedy);
        }
        for role in &take_list(catalog, catalog_row::UNINTENDED_WRITERS)? {
            health.warning(
                format!("{role} can write to the inbox's tables by default, and so can add, drop or repeat messages"),
                format!(
                    "unless your services depend on that, run REVOKE ALL ON {}, {}, {} FROM {role}",
                    names.table, names.pending, names.checkpoints
                ),
            );
        }
        Ok(())
    }

    /// Logs a warning, once, if row-level security can hide rows from this role. This isn't an error, because a
    /// deployment may run a separate consumer per tenant.
    pub(crate) async fn warn_of_row_security(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if let Some(mut row) = tx.rows(self.db.query(&self.state.access.with_hidden_rows)).await?.pop() {
            let table: String = row.take(0)?;
            self.state.row_security_warning.call_once(|| {
                tracing::warn!(
                    code = "postgres_row_security",
                    table,
                    help = format!("Unless each tenant has its own consumer, {ROW_SECURITY_REMEDY}. Logged once."),
                    "row-level security can hide inbox rows from this database role; hidden messages would never be \
                     processed or published"
                );
            });
        }
        Ok(())
    }
}
