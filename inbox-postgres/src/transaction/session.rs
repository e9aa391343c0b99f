//! Reads the schema version and session settings through pooled connections, and applies those settings to spare
//! connections outside the pool.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result, SchemaVersion};

use super::{Database, PostgresTx};
use crate::connection::{Borrowed, SingleQuery};
use crate::driver::{Pool, Query, Row};
use crate::schema::catalog::{schema_version, skipped_schema};

/// How long an urgent query waits for a pooled connection before it falls back to a spare connection.
const POOL_TIMEOUT: Duration = Duration::from_millis(50);

/// A query that generates a statement for copying this session's `search_path` and role to another transaction.
pub(crate) const COPY_SESSION: &str = "\
SELECT format('SELECT set_config(''search_path'', %L, true), set_config(''role'', %L, true)',
              current_setting('search_path'), current_setting('role'))";

impl<P: Pool> Database<P> {
    /// Caches a pooled connection's `search_path` and role, so that urgent queries on a spare connection, such as lease
    /// renewals, can use them. Pool hooks may have set these, and not all hooks can run on a spare connection. Call
    /// this before the first lease.
    pub(crate) async fn remember_session(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        if self.setups.session.get().is_none() {
            let statement = tx.value(Query::unprepared(COPY_SESSION)).await?;
            self.setups.session.get_or_init(|| statement);
        }
        Ok(())
    }

    pub(crate) async fn version(&self, tx: &mut PostgresTx<P>) -> Result<Option<SchemaVersion>> {
        // Applications check the version at startup, so this caches the settings before `enqueue` can need a spare
        // connection.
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

    /// Fails if the tables only appear to be missing because the role lacks USAGE on their schema. Otherwise `setup`
    /// would create a second set of tables, in which every message would be new.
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

    /// Like [`run`](Self::run), but falls back to a spare connection if the pool is exhausted.
    pub(crate) async fn run_urgently(&self, query: Query<'_>) -> Result<Vec<Row>> {
        let setup = self.setups.server_limit.lower_to(self.own_idle_limit) + &self.setups.with_indexes;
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
