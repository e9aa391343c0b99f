//! Resolves the tables' schema-qualified names, as the pool's connections see them. Enqueues need these names because
//! they run inside the application's transaction, whose `search_path` may differ.

use inbox_core::Result;

use super::PendingTable;
use super::sql::Statements;
use crate::connection::{columns, rows};
use crate::driver::{Connection, Pool, Query, Row};
use crate::transaction::PostgresTx;

/// Returns the schema-qualified names of tables `$1` and `$2`, or no row if either is missing.
const LOCATE: &str = "\
SELECT format('%s.%I', r.relnamespace::regnamespace, r.relname), format('%s.%I', p.relnamespace::regnamespace, p.relname)
FROM pg_class r, pg_class p WHERE r.oid = to_regclass($1) AND p.oid = to_regclass($2)";

/// Extra conditions for running [`LOCATE`] on an application's connection, whose `search_path` can differ from the
/// pool's. We only trust the result if no other schema has tables with these names, and the session hasn't changed its
/// `search_path` with `SET`.
const IF_UNAMBIGUOUS: &str = "\
AND NOT EXISTS (SELECT FROM pg_class other WHERE other.relname IN (r.relname, p.relname) AND other.oid NOT IN (r.oid, p.oid))
AND (SELECT setting = reset_val FROM pg_settings WHERE name = 'search_path')";

columns! { located_row { RECORDS, PENDING } }

impl<'s, P: Pool> PendingTable<'s, P> {
    /// Returns a copy of `self` whose statements use schema-qualified table names.
    ///
    /// The first call tries to resolve the names on `conn`, the application's connection, because a pooler may have no
    /// second connection available. If the result is ambiguous, it falls back to one of the store's connections.
    pub(crate) async fn with_qualified_names<C: Connection>(&self, conn: &mut C) -> Result<Self> {
        if self.known_statements().is_none() {
            self.qualify(rows(conn, self.locate(IF_UNAMBIGUOUS)).await?)?;
        }
        let sql = self.statements_of_pool().await?;
        Ok(Self { sql, ..*self })
    }

    /// Returns the schema-qualified statements, resolving the names on one of the store's own connections if necessary.
    pub(super) async fn statements_of_pool(&self) -> Result<&'s Statements> {
        if self.known_statements().is_none() {
            self.qualify(Box::pin(self.db.run_urgently(self.locate(""))).await?)?;
        }
        self.known_statements().ok_or_else(|| self.sql.names.tables_missing())
    }

    /// Resolves and caches the qualified table names, if the tables exist. `tx` must not have been used by a handler,
    /// which could have changed the `search_path`.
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
