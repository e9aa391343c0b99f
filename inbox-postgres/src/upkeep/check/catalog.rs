//! [`Facts`]: what a check reads from the server's catalogs. That is one query, because the server can be far away.

use inbox_core::{Error, ErrorKind, Result, SchemaVersion};

use crate::connection::one;
use crate::connection_limits::LIMITS;
use crate::driver::{Pool, Row};
use crate::identity::HAS_STANDBYS;
use crate::pending::COPY_SESSION;
use crate::standby::{COMMITS_WAIT, REQUIRED};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// A role that may not see the states of standbys counts all of them. Commits ask the same function. The view
/// `pg_stat_replication` leaves out a sender without a session, such as a provider's background worker.
const STANDBYS: &str = "SELECT count(*) FROM pg_stat_get_wal_senders() WHERE sync_state IS DISTINCT FROM 'async'";

#[allow(clippy::struct_excessive_bools, reason = "the answers are independent")]
pub(crate) struct Facts {
    pub(crate) version: Option<SchemaVersion>,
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

impl<P: Pool> PostgresInbox<P> {
    /// Also works without the tables, and [remembers the session](Self::remember_session).
    pub(crate) async fn facts(&self, tx: &mut PostgresTx<P>, conditions: &[&str]) -> Result<Facts> {
        let sql = &self.sql;
        let mut columns = vec![
            format!("({COPY_SESSION})"),
            format!("({})", sql.schema.version),
            list_of(&sql.upkeep.unlogged),
            list_of(&sql.access.with_hidden_rows),
            list_of(&sql.access.unintended_writers),
            whether(&sql.access.may_purge),
            whether(&format!("EXISTS ({LIMITS})")),
            whether(&format!("{HAS_STANDBYS} > 0")),
            whether(&format!("CASE WHEN {COMMITS_WAIT} THEN {REQUIRED} > ({STANDBYS}) END")),
            whether(&sql.schema.index_running.is_needed),
        ];
        let of_conditions = columns.len()..columns.len() + conditions.len();
        columns.extend(conditions.iter().copied().map(whether));
        let mut row = one(tx.rows(self.query(format!("SELECT {}", columns.join(", ")))).await?)?;

        let session = row.take(0)?;
        self.shared.session.get_or_init(|| session);
        let version: Option<i64> = row.take(1)?;
        Ok(Facts {
            version: version
                .and_then(|number| number.try_into().ok())
                .map(SchemaVersion::new),
            unlogged: take_list(&mut row, 2)?,
            with_hidden_rows: take_list(&mut row, 3)?,
            unintended_writers: take_list(&mut row, 4)?,
            may_purge: row.take(5)?,
            has_connection_limits: row.take(6)?,
            has_standbys: row.take(7)?,
            lacks_standbys: row.take(8)?,
            lacks_running_index: row.take(9)?,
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
