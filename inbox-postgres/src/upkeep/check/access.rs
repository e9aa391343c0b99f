//! Finds out what the role may see and do, before a message depends on it.

use inbox_core::{ConsumerGroup, Error, ErrorKind, Health, Pending, Result};

use crate::driver::{Connection, Pool, Query};
use crate::facts::Facts;
use crate::guard::DECLARE;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;
use crate::{error, standby};

pub(crate) const ROW_SECURITY_REMEDY: &str =
    "give this role a policy with USING (true), or disable row security on the table";

fn row_security_problem(table: &str) -> String {
    format!(
        "row security can hide rows of {table} from this role: their messages would never be processed or published"
    )
}

impl<P: Pool> PostgresInbox<P> {
    /// Runs the statements that a single claim does not, but for no message. Roll back `tx` afterwards.
    pub(crate) async fn try_privileges(&self, tx: &mut PostgresTx<P>, has_standbys: bool) -> Result<()> {
        let group = ConsumerGroup::new("inbox check")?;
        self.park_nothing(tx, &group).await?;
        self.settle_batch(tx, &group, &[]).await?;
        self.try_guards(tx, has_standbys).await
    }

    /// Runs the statements that guard and confirm a commit. `tx` must have no guard yet. Roll it back afterwards.
    pub(crate) async fn try_guards(&self, tx: &mut PostgresTx<P>, has_standbys: bool) -> Result<()> {
        let confirmation = if has_standbys {
            standby::confirmation()
        } else {
            String::new()
        };
        let statements =
            format!("{DECLARE}; SELECT pg_catalog.txid_status(txid_current_if_assigned()); {confirmation}");
        let tried = tx.conn().run(&statements).await;
        tried.map_err(error::of_statement::<P::Connection>)
    }

    /// Reports what no failing statement would show.
    pub(crate) fn report_access(&self, facts: &Facts, health: &mut Health) {
        let names = &self.sql.names;
        for table in &facts.with_hidden_rows {
            health.fault(row_security_problem(table), ROW_SECURITY_REMEDY);
        }
        if !facts.may_purge {
            let remedy = format!("grant DELETE on {}, unless another role purges", names.table);
            health.warning("this role cannot delete records: purges fail", remedy);
        }
        for role in &facts.unintended_writers {
            health.warning(
                format!("{role} can write to the inbox's tables by default, and so can add, drop or repeat messages"),
                format!(
                    "unless your services depend on that, run REVOKE ALL ON {}, {}, {} FROM {role}",
                    names.table, names.pending, names.checkpoints
                ),
            );
        }
    }

    /// This is no error, because each tenant can have a consumer of its own.
    pub(crate) async fn warn_of_row_security(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if let Some(table) = self.tables_with_hidden_rows(tx).await?.pop() {
            let warn = || tracing::warn!("{}; {ROW_SECURITY_REMEDY}", row_security_problem(&table));
            self.shared.row_security_warning.call_once(warn);
        }
        Ok(())
    }

    async fn tables_with_hidden_rows(&self, tx: &mut PostgresTx<P>) -> Result<Vec<String>> {
        let tables = tx.rows(self.query(&self.sql.access.with_hidden_rows)).await?;
        tables.into_iter().map(|mut row| row.take(0)).collect()
    }

    /// Fails if the tables only seem to be missing. `setup` would create others, in which every message is new.
    pub(crate) async fn require_usable_schema(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.sql.names.schema.is_some() {
            return Ok(()); // The server reports that itself.
        }
        let Some(mut row) = tx.rows(Query::unprepared(&self.sql.access.skipped_schema)).await?.pop() else {
            return Ok(());
        };
        let schema: String = row.take(0)?;
        let message = format!("access to the inbox's tables was denied; grant USAGE on the schema {schema}");
        Err(Error::new(ErrorKind::Denied, message))
    }
}
