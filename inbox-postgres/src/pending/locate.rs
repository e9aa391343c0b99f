//! Finds the schemas in which the pool's connections see the tables. Enqueuing happens between the application's
//! statements, so it cannot rely on the `search_path`.

use inbox_core::Result;

use super::PendingTable;
use super::sql::Statements;
use crate::connection::{columns, rows};
use crate::driver::{Connection, Pool, Query, Row};
use crate::transaction::PostgresTx;

/// Returns the names of the tables `$1` and `$2` with their schemas, or no row if one is missing.
const LOCATE: &str = "\
SELECT format('%s.%I', r.relnamespace::regnamespace, r.relname), format('%s.%I', p.relnamespace::regnamespace, p.relname)
FROM pg_class r, pg_class p WHERE r.oid = to_regclass($1) AND p.oid = to_regclass($2)";

/// Extends [`LOCATE`] for a connection of the application, whose `search_path` can differ from the pool's. No other schema
/// may have such tables, and no `SET` may have led to these.
const IF_UNAMBIGUOUS: &str = "\
AND NOT EXISTS (SELECT FROM pg_class other WHERE other.relname IN (r.relname, p.relname) AND other.oid NOT IN (r.oid, p.oid))
AND (SELECT setting = reset_val FROM pg_settings WHERE name = 'search_path')";

columns! { located_row { RECORDS, PENDING } }

impl<'s, P: Pool> PendingTable<'s, P> {
    /// Switches to statements that name the schemas. The first call asks `conn`, and another connection only if
    /// that leaves a doubt, because a pooler may have none to spare.
    pub(crate) async fn with_qualified_names<C: Connection>(&self, conn: &mut C) -> Result<Self> {
        if self.known_statements().is_none() {
            self.qualify(rows(conn, self.locate(IF_UNAMBIGUOUS)).await?)?;
        }
        let sql = self.statements_of_pool().await?;
        Ok(Self { sql, ..*self })
    }

    /// Returns those statements, for a caller without a connection.
    pub(super) async fn statements_of_pool(&self) -> Result<&'s Statements> {
        if self.known_statements().is_none() {
            self.qualify(Box::pin(self.db.run_urgently(self.locate(""))).await?)?;
        }
        self.known_statements().ok_or_else(|| self.sql.names.tables_missing())
    }

    /// Notes the schemas, if the tables exist. No handler may have used `tx`.
    pub(crate) async fn remember_tables(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.known_statements().is_none() {
            self.qualify(tx.rows(self.locate("")).await?)?;
        }
        Ok(())
    }

    pub(super) fn known_statements(&self) -> Option<&'s Statements> {
        match self.sql.names.schema {
            Some(_) => Some(self.sql),
            None => self.state.qualified.get(),
        }
    }

    fn locate(&self, condition: &str) -> Query<'_> {
        let names = &self.sql.names;
        Query::unprepared(format!("{LOCATE} {condition}"))
            .bind(&*names.table)
            .bind(&*names.pending)
    }

    fn qualify(&self, mut located: Vec<Row>) -> Result<()> {
        let Some(mut row) = located.pop() else { return Ok(()) };
        let mut names = self.sql.names.clone();
        names.table = row.take(located_row::RECORDS)?;
        names.pending = row.take(located_row::PENDING)?;
        self.state.qualified.get_or_init(|| Statements::new(names));
        Ok(())
    }
}
