//! Reads the schema version and session settings through pooled connections, and applies those settings to spare
//! connections outside the pool.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result, SchemaVersion};

use super::{Database, PostgresTx};
use crate::connection::{Borrowed, SingleQuery};
use crate::driver::{Pool, Query, Row};
use crate::schema::catalog::{schema_version, skipped_schema};

/// How long a query that can't be delayed, such as a lease renewal, waits for a pooled connection. After that, it uses
/// a dedicated connection outside the pool.
const POOL_TIMEOUT: Duration = Duration::from_millis(50);

/// A query that generates a statement for copying this session's `search_path` and role to another transaction.
pub(crate) const COPY_SESSION: &str = "\
SELECT format('SELECT set_config(''search_path'', %L, true), set_config(''role'', %L, true)',
              current_setting('search_path'), current_setting('role'))";

impl<P: Pool> Database<P> {
    /// Caches the `search_path` and role of a pooled connection. Call this before leasing a message.
    ///
    /// If the pool is exhausted, lease renewals use a connection outside the pool, and apply the cached settings to it.
    /// That connection may lack the settings otherwise, because not all of the pool's connect hooks can run on it.
    pub(crate) async fn remember_session(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.setups.session.get().is_none() {
            let statement = tx.value(Query::unprepared(COPY_SESSION)).await?;
            self.setups.session.get_or_init(|| statement);
        }
        Ok(())
    }

    pub(crate) async fn version(&self, tx: &mut PostgresTx<P>) -> Result<Option<SchemaVersion>> {
        // `enqueue` may need a connection outside the pool, and that connection needs the pool's `search_path` and
        // role. Cache them here, because applications check the version at startup, before they enqueue.
        self.remember_session(tx).await?;
        let number: Option<i64> = tx.value(self.query(schema_version(&self.names))).await?;
        if number.is_none() {
            self.require_usable_schema(tx).await?;
        }
        Ok(number.map(|number| SchemaVersion::new(number.try_into().unwrap_or(u32::MAX))))
    }

    pub(crate) async fn require_current_version(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        let version = self.version(tx).await?;
        version.ok_or_else(|| self.names.tables_missing())?.require_current()
    }

    /// Fails if the tables only appear to be missing: the `search_path` silently skips a schema on which the role lacks
    /// USAGE. Without this check, `setup` would create empty tables in another schema, and duplicates would no longer
    /// be recognized.
    async fn require_usable_schema(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.names.schema.is_some() {
            return Ok(()); // The server reports that itself.
        }
        let Some(mut row) = tx.rows(Query::unprepared(skipped_schema(&self.names))).await?.pop() else {
            return Ok(());
        };
        let schema: String = row.take(0)?;
        let message = format!("access to the inbox's tables was denied; grant USAGE on the schema {schema}");
        Err(Error::new(ErrorKind::Denied, message))
    }

    /// Runs a query in its own transaction. If the pool has no connection to offer within [`POOL_TIMEOUT`], uses a
    /// dedicated connection outside the pool.
    pub(crate) async fn run_urgently(&self, query: Query<'_>) -> Result<Vec<Row>> {
        query.debug_assert_complete();
        let setup = self.setups.defaults.lower_to(self.own_idle_limit) + &self.setups.with_indexes;
        let mut single = SingleQuery {
            setup: &setup,
            query,
            end: "COMMIT",
        };
        if let Ok(Ok(conn)) = tokio::time::timeout(POOL_TIMEOUT, Borrowed::acquire(&self.pool)).await {
            return conn.run(single).await;
        }
        let session = self.setups.session.get().map_or("", String::as_str);
        let setup = format!("{}; {session}", single.setup);
        single.setup = &setup;
        self.spares.renewals.run(&self.pool, single).await
    }
}
