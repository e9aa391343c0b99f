//! [`Catalog`]: what a check reads from the server's catalogs. That is one query, because the server can be far away.

use inbox_core::{Error, ErrorKind, Result, SchemaVersion};

use super::connection_limits::LIMITS;
use crate::connection::columns;
use crate::driver::{Pool, Row};
use crate::schema::catalog::schema_version;
use crate::transaction::replicas::{COMMITS_WAIT, REQUIRED_STANDBYS};
use crate::transaction::{COPY_SESSION, HAS_STANDBYS, PostgresTx};
use crate::upkeep::Maintenance;

/// A role that may not see the states of standbys counts all of them. Commits ask the same function. The view
/// `pg_stat_replication` leaves out a sender without a session, such as a provider's background worker.
const STANDBYS: &str = "SELECT count(*) FROM pg_stat_get_wal_senders() WHERE sync_state IS DISTINCT FROM 'async'";

columns! { catalog_row {
    SESSION, VERSION, UNLOGGED, WITH_HIDDEN_ROWS, UNINTENDED_WRITERS, MAY_PURGE,
    HAS_CONNECTION_LIMITS, HAS_STANDBYS, LACKS_STANDBYS, LACKS_RUNNING_INDEX,
} }

#[allow(clippy::struct_excessive_bools, reason = "the answers are independent")]
pub(crate) struct Catalog {
    pub(crate) has_current_version: bool,
    pub(crate) unlogged: Vec<String>,
    pub(crate) with_hidden_rows: Vec<String>,
    pub(crate) unintended_writers: Vec<String>,
    pub(crate) may_purge: bool,
    pub(crate) has_connection_limits: bool,
    pub(crate) has_standbys: bool,
    pub(crate) lacks_standbys: bool,
    pub(crate) lacks_running_index: bool,
    /// Whether each of the caller's conditions is true.
    pub(crate) conditions: Vec<bool>,
}

impl<P: Pool> Maintenance<'_, P> {
    /// Also works without the tables, and remembers the session.
    pub(crate) async fn read_catalog(&self, tx: &mut PostgresTx<P>, conditions: &[&str]) -> Result<Catalog> {
        let sql = self.state;
        let mut columns = vec![
            format!("({COPY_SESSION})"),
            format!("({})", schema_version(&self.db.names)),
            list_of(&sql.look_ups.unlogged),
            list_of(&sql.access.with_hidden_rows),
            list_of(&sql.access.unintended_writers),
            whether(&sql.access.may_purge),
            whether(&format!("EXISTS ({LIMITS})")),
            whether(&format!("{HAS_STANDBYS} > 0")),
            whether(&format!(
                "CASE WHEN {COMMITS_WAIT} THEN {REQUIRED_STANDBYS} > ({STANDBYS}) END"
            )),
            whether(&sql.setup.index_running.is_needed),
        ];
        let of_conditions = columns.len()..columns.len() + conditions.len();
        columns.extend(conditions.iter().copied().map(whether));
        let query = self.db.query(format!("SELECT {}", columns.join(", ")));
        let mut row = tx.row(query).await?;

        let session = row.take(catalog_row::SESSION)?;
        self.db.setups.session.get_or_init(|| session);
        let version: Option<i64> = row.take(catalog_row::VERSION)?;
        Ok(Catalog {
            has_current_version: version == Some(SchemaVersion::CURRENT.get().into()),
            unlogged: take_list(&mut row, catalog_row::UNLOGGED)?,
            with_hidden_rows: take_list(&mut row, catalog_row::WITH_HIDDEN_ROWS)?,
            unintended_writers: take_list(&mut row, catalog_row::UNINTENDED_WRITERS)?,
            may_purge: row.take(catalog_row::MAY_PURGE)?,
            has_connection_limits: row.take(catalog_row::HAS_CONNECTION_LIMITS)?,
            has_standbys: row.take(catalog_row::HAS_STANDBYS)?,
            lacks_standbys: row.take(catalog_row::LACKS_STANDBYS)?,
            lacks_running_index: row.take(catalog_row::LACKS_RUNNING_INDEX)?,
            conditions: of_conditions.map(|column| row.take(column)).collect::<Result<_>>()?,
        })
    }
}

fn whether(condition: &str) -> String {
    format!("(({condition}) IS TRUE)::text")
}

/// Returns a column with all texts that a query finds. Drivers need not read arrays.
fn list_of(query: &str) -> String {
    format!("to_json(ARRAY({query}))::text")
}

fn take_list(row: &mut Row, column: usize) -> Result<Vec<String>> {
    let list = serde_json::from_str(&row.take::<String>(column)?);
    list.map_err(|error| Error::new(ErrorKind::Store, "the database returned an invalid list").with_source(error))
}
