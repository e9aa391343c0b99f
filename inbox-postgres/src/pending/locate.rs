//! Finds the schemas in which the pool's connections see the tables. Enqueuing happens between the application's
//! statements, so it cannot rely on the `search_path`.

use std::sync::Arc;

use inbox_core::Result;

use crate::connection::rows;
use crate::driver::{Connection, Pool, Query, Row};
use crate::sql::Statements;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// Returns the names of the tables `$1` and `$2` with their schemas, or no row if one is missing.
const LOCATE: &str = "\
SELECT format('%s.%I', r.relnamespace::regnamespace, r.relname), format('%s.%I', p.relnamespace::regnamespace, p.relname)
FROM pg_class r, pg_class p WHERE r.oid = to_regclass($1) AND p.oid = to_regclass($2)";

/// Extends [`LOCATE`] for a connection of the application, whose `search_path` can differ from the pool's. No other schema
/// may have such tables, and no `SET` may have led to these.
const IF_BEYOND_DOUBT: &str = "\
AND NOT EXISTS (SELECT FROM pg_class other WHERE other.relname IN (r.relname, p.relname) AND other.oid NOT IN (r.oid, p.oid))
AND (SELECT setting = reset_val FROM pg_settings WHERE name = 'search_path')";

impl<P: Pool> PostgresInbox<P> {
    /// Returns statements that name the schemas of the tables. The first call asks `conn`, and another connection only if
    /// that leaves a doubt, because a pooler may have none to spare.
    pub(crate) async fn qualified_statements<C: Connection>(&self, conn: &mut C) -> Result<Arc<Statements>> {
        if let Some(known) = self.known_statements() {
            return Ok(known);
        }
        match rows(conn, self.locate(IF_BEYOND_DOUBT)).await?.pop() {
            Some(row) => self.qualify(row),
            None => self.statements_of_pool().await,
        }
    }

    /// Like [`qualified_statements`](Self::qualified_statements), for a caller without a connection.
    pub(crate) async fn statements_of_pool(&self) -> Result<Arc<Statements>> {
        if let Some(known) = self.known_statements() {
            return Ok(known);
        }
        let mut found = Box::pin(self.run_urgently(self.locate(""))).await?;
        self.qualify(found.pop().ok_or_else(|| self.tables_missing())?)
    }

    /// Notes the schemas, if the tables exist. No handler may have used `tx`.
    pub(crate) async fn remember_tables(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.known_statements().is_none()
            && let Some(row) = tx.rows(self.locate("")).await?.pop()
        {
            self.qualify(row)?;
        }
        Ok(())
    }

    pub(crate) fn known_statements(&self) -> Option<Arc<Statements>> {
        let has_schema = self.sql.names.schema.is_some();
        let known = if has_schema {
            Some(&self.sql)
        } else {
            self.shared.qualified.get()
        };
        known.cloned()
    }

    fn locate(&self, condition: &str) -> Query<'_> {
        let names = &self.sql.names;
        Query::unprepared(format!("{LOCATE} {condition}"))
            .bind(&*names.table)
            .bind(&*names.pending)
    }

    fn qualify(&self, mut row: Row) -> Result<Arc<Statements>> {
        let mut names = self.sql.names.clone();
        (names.table, names.pending) = (row.take(0)?, row.take(1)?);
        let statements = || Arc::new(Statements::new(names, 1));
        Ok(Arc::clone(self.shared.qualified.get_or_init(statements)))
    }
}
