//! Reads the system catalogs for the health check. Uses a single query, because latency to the server can be high.

use inbox_core::{Error, ErrorKind, Result};

use super::citus::HAS_CITUS;
use super::connection_limits::LIMITS;
use super::foreign_tables::HAS_FOREIGN_TABLES;
use crate::connection::columns;
use crate::driver::{Pool, Row};
use crate::schema::catalog::{lacks_running_index, schema_version};
use crate::schema::regclass;
use crate::transaction::replicas::lacks_standbys;
use crate::transaction::{COPY_SESSION, HAS_STANDBYS, PostgresTx};
use crate::upkeep::Maintenance;
use crate::upkeep::sql::indexes::unusable_indexes;

columns! { catalog_row {
    SESSION, VERSION, DURABILITY, WITH_HIDDEN_ROWS, UNINTENDED_WRITERS, MAY_PURGE,
    HAS_CONNECTION_LIMITS, HAS_STANDBYS, LACKS_STANDBYS, LACKS_RUNNING_INDEX, UNUSABLE_INDEXES, SCHEMA_OF_INDEXES,
    HAS_CITUS, HAS_FOREIGN_TABLES,
} }

impl<P: Pool> Maintenance<'_, P> {
    /// Returns a [`catalog_row`], followed by one boolean column for each of the `conditions`. Works even if the
    /// inbox's tables don't exist. Also caches the session's `search_path` and role.
    pub(crate) async fn read_catalog(&self, tx: &mut PostgresTx<P>, conditions: &[&str]) -> Result<Row> {
        let sql = self.state;
        let pending = regclass(&self.db.names.pending);
        let mut columns = vec![
            format!("({COPY_SESSION})"),
            format!("({})", schema_version(&self.db.names)),
            self.durability_column(),
            list_of(&sql.access.with_hidden_rows),
            list_of(&sql.access.unintended_writers),
            whether(&sql.access.may_purge),
            whether(&format!("EXISTS ({LIMITS})")),
            whether(&format!("{HAS_STANDBYS} > 0")),
            whether(&lacks_standbys()),
            whether(&lacks_running_index(&self.db.names)),
            list_of(&unusable_indexes(&self.db.names)),
            format!("(SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = {pending})"),
            whether(HAS_CITUS),
            whether(HAS_FOREIGN_TABLES),
        ];
        columns.extend(conditions.iter().copied().map(whether));
        let query = self.db.query(format!("SELECT {}", columns.join(", ")));
        let mut row = tx.row(query).await?;

        let session = row.take(catalog_row::SESSION)?;
        self.db.setups.session.get_or_init(|| session);
        Ok(row)
    }
}

fn whether(condition: &str) -> String {
    format!("(({condition}) IS TRUE)::text")
}

/// Returns an expression that collects a query's rows into a JSON array, because drivers aren't required to decode SQL
/// arrays.
fn list_of(query: &str) -> String {
    format!("to_json(ARRAY({query}))::text")
}

pub(super) fn take_list(row: &mut Row, column: usize) -> Result<Vec<String>> {
    let list = serde_json::from_str(&row.take::<String>(column)?);
    list.map_err(|error| Error::new(ErrorKind::Store, "the database returned an invalid list").with_source(error))
}
