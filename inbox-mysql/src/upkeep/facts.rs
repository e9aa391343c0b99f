//! [`Facts`]: what a check reads about the server and the tables. That is one request, because the server can be far away.

use inbox_core::{Result, SchemaVersion};
use sqlx::mysql::MySqlRow;

use crate::error;
use crate::script::{self, parse};
use crate::server::{SETTINGS, STATUS, Variables};
use crate::setup::{OTHER_ENGINES, version_of};
use crate::sql::Statements;
use crate::tx::MySqlTx;

pub(crate) struct Facts {
    pub(crate) settings: Variables,
    pub(crate) status: Variables,
    /// MySQL has no variable for this, and shows their connections only with the privilege PROCESS.
    pub(crate) has_replicas: bool,
    /// The tables of the database that do not roll back.
    pub(crate) of_other_engines: Vec<String>,
    /// The server's estimate of the bytes in the table of records and its indexes.
    pub(crate) size_of_records: u64,
    pub(crate) version: Option<SchemaVersion>,
    /// A view that has the name of one of the inbox's tables.
    pub(crate) view: Option<String>,
}

impl Facts {
    /// Also works without the tables.
    pub(crate) async fn read(tx: &mut MySqlTx, sql: &Statements) -> Result<Self> {
        let queries = [
            SETTINGS,
            STATUS,
            // MySQL 9 fails to read `information_schema.processlist` while any statement has a binary argument.
            "SHOW PROCESSLIST",
            OTHER_ENGINES,
            &sql.schema.size_of_records(),
            &sql.schema.version(),
            &sql.schema.views(),
        ];
        let results = script::rows_of_each(&mut tx.conn, queries).await;
        let [settings, status, connections, others, size, version, views] = results.map_err(error::of_statement)?;
        let commands = texts(&connections, 4)?;
        Ok(Self {
            settings: Variables::of(&settings).map_err(error::of_statement)?,
            status: Variables::of(&status).map_err(error::of_statement)?,
            has_replicas: commands.iter().any(|command| command.starts_with("Binlog Dump")),
            of_other_engines: texts(&others, 0)?,
            size_of_records: size.last().map_or(Ok(0), |table| parse(table, 0))?,
            version: version.last().map(version_of).transpose()?,
            view: texts(&views, 0)?.pop(),
        })
    }
}

fn texts(rows: &[MySqlRow], column: usize) -> Result<Vec<String>> {
    rows.iter().map(|row| parse(row, column)).collect()
}
