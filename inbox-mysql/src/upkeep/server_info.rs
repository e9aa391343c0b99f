//! Reads the server and table metadata for the health check, in a single request because latency to the server may be
//! high.

use inbox_core::{Result, SchemaVersion};
use sqlx::mysql::MySqlRow;

use crate::connection::script::{self, parse};
use crate::connection::server::{SETTINGS, STATUS, Variables};
use crate::error;
use crate::schema::Schema;
use crate::store::ready::version_of;
use crate::transaction::MySqlTx;

/// Selects the quoted names of the current database's non-InnoDB tables, which do not take part in transactions.
pub(crate) const NON_INNODB_TABLES: &str = "\
SELECT CONCAT('`', REPLACE(table_name, '`', '``'), '`') FROM information_schema.tables
WHERE table_schema = DATABASE() AND table_type = 'BASE TABLE' AND engine <> 'InnoDB'";

/// The index of the `Command` column in the result of `SHOW PROCESSLIST`.
const COMMAND: usize = 4;

pub(crate) struct ServerInfo {
    pub(crate) settings: Variables,
    pub(crate) status: Variables,
    /// Whether a replica is connected. MySQL has no variable for this, and lists replica connections only to users with
    /// the `PROCESS` privilege.
    pub(crate) has_replicas: bool,
    /// The database's tables that cannot roll back.
    pub(crate) non_innodb_tables: Vec<String>,
    /// The server's estimate of the size of the records table and its indexes, in bytes.
    pub(crate) size_of_records: u64,
    pub(crate) version: Option<SchemaVersion>,
    /// A view that has the name of one of the inbox's tables.
    pub(crate) view: Option<String>,
}

impl ServerInfo {
    /// Reads the metadata. Succeeds even if the inbox's tables do not exist.
    pub(crate) async fn read(tx: &mut MySqlTx, schema: &Schema) -> Result<Self> {
        let queries = [
            SETTINGS,
            STATUS,
            // Use SHOW because on MySQL 9, reading `information_schema.processlist` fails while any running statement
            // has a binary argument.
            "SHOW PROCESSLIST",
            NON_INNODB_TABLES,
            &schema.size_of_records(),
            &schema.version(),
            &schema.views(),
        ];
        let results = script::rows_of_each(&mut tx.conn, queries).await;
        let [settings, status, connections, others, size, version, views] = results.map_err(error::of_statement)?;
        let commands = texts(&connections, COMMAND)?;
        Ok(Self {
            settings: Variables::of(&settings).map_err(error::of_statement)?,
            status: Variables::of(&status).map_err(error::of_statement)?,
            has_replicas: commands.iter().any(|command| command.starts_with("Binlog Dump")),
            non_innodb_tables: texts(&others, 0)?,
            size_of_records: size.last().map_or(Ok(0), |table| parse(table, 0))?,
            version: version.last().map(version_of).transpose()?,
            view: texts(&views, 0)?.pop(),
        })
    }
}

pub(super) fn texts(rows: &[MySqlRow], column: usize) -> Result<Vec<String>> {
    rows.iter().map(|row| parse(row, column)).collect()
}
