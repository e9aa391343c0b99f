//! Opens the store that a URL names. Errors contain neither the URL nor its password.

mod location;
mod time_limit;

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::{RedisInbox, Servers, Shards, redis};
use inbox::sqlite::{SqliteInbox, SqliteTable};
use inbox::{Error, ErrorKind};
use sqlx::Connection;
use sqlx::mysql::{MySqlConnectOptions, MySqlConnection, MySqlPool, MySqlPoolOptions};
use sqlx::postgres::{PgConnectOptions, PgConnection, PgPool, PgPoolOptions};

pub(crate) use self::location::Location;
pub(crate) use self::time_limit::TimeLimited;
use crate::failure::{Failure, Result, code};

/// How long to wait for a connection.
const PATIENCE: Duration = Duration::from_secs(5);

impl Location {
    /// Returns the SQL that creates the tables. Does not connect.
    pub(crate) fn setup_sql(&self, table: Option<&str>) -> Result<String> {
        Ok(match self {
            Self::Postgres(options) => {
                postgres_table(PgPool::connect_lazy_with((**options).clone()), table)?.setup_sql()
            }
            Self::MySql(options) => mysql_table(MySqlPool::connect_lazy_with((**options).clone()), table)?.setup_sql(),
            Self::Sqlite(_) => SqliteTable::new(table.unwrap_or("inbox_events"))?.setup_sql(),
            Self::Redis(_) => "-- Redis has no tables.\n".into(),
        })
    }
}

pub(crate) async fn open_postgres(options: PgConnectOptions, table: Option<&str>) -> Result<PostgresInbox> {
    let address = match options.get_socket() {
        Some(socket) => socket.display().to_string(),
        None => format!("{}:{}", options.get_host(), options.get_port()),
    };
    answers::<PgConnection>("PostgreSQL", &address, &options).await?;
    let pool = PgPoolOptions::new().max_connections(4).acquire_timeout(PATIENCE);
    Ok(postgres_table(pool.connect_lazy_with(options), table)?)
}

/// Waits until the server answers. The pool would only report that no connection was available in time, and a pooler
/// may accept a connection although the server does not answer.
async fn answers<C: Connection>(what: &str, address: &str, options: &C::Options) -> Result<()> {
    let connect = async {
        let mut connection = C::connect_with(options).await?;
        connection.ping().await?;
        connection.close().await
    };
    match tokio::time::timeout(PATIENCE, connect).await {
        Ok(answered) => answered.map_err(|error| unreachable(what, address, &error)),
        Err(_) => Err(unreachable(what, address, &format!("no answer within {PATIENCE:?}"))),
    }
}

fn postgres_table(pool: PgPool, table: Option<&str>) -> inbox::Result<PostgresInbox> {
    // Some poolers do not support prepared statements.
    let mut store = PostgresInbox::builder(pool).prepared_statements(false);
    if let Some(table) = table {
        store = match table.split_once('.') {
            Some((schema, table)) => store.schema(schema).table(table),
            None => store.table(table),
        };
    }
    store.build()
}

pub(crate) async fn open_mysql(options: MySqlConnectOptions, table: Option<&str>) -> Result<MySqlInbox> {
    let address = match options.get_socket() {
        Some(socket) => socket.display().to_string(),
        None => format!("{}:{}", options.get_host(), options.get_port()),
    };
    answers::<MySqlConnection>("MySQL", &address, &options).await?;
    let pool = MySqlPoolOptions::new().max_connections(4).acquire_timeout(PATIENCE);
    Ok(mysql_table(pool.connect_lazy_with(options), table)?)
}

fn mysql_table(pool: MySqlPool, table: Option<&str>) -> inbox::Result<MySqlInbox> {
    MySqlInbox::builder(pool).table(table.unwrap_or("inbox_events")).build()
}

/// Opens a SQLite database. If the file is missing, creates it only if `create` is `true`, because the path may be
/// misspelled.
pub(crate) async fn open_sqlite(path: &Path, table: Option<&str>, create: bool) -> Result<SqliteInbox> {
    if !create && !path.exists() {
        return Err(Failure::new(
            code::FAILED,
            format!(
                "the file {} does not exist; check the path, or create it with `inbox setup`",
                path.display()
            ),
        ));
    }
    let mut store = SqliteInbox::builder();
    if let Some(table) = table {
        store = store.table(table);
    }
    Ok(store.open(path).await?)
}

/// Opens all shards of an inbox on Redis. Most have one.
pub(crate) async fn open_redis(servers: Box<Servers>, prefix: Option<&str>) -> Result<Shards> {
    /// Redis keeps the records of discarded messages and of `inbox exec` for this long. The application's own retention
    /// is unknown, and a record that is deleted too early would let a message run twice.
    const RETENTION: Duration = Duration::from_hours(365 * 24);
    let address = servers.to_string();
    let mut store = RedisInbox::builder().retention(RETENTION).timeout(PATIENCE);
    if let Some(prefix) = prefix {
        store = store.prefix(prefix);
    }
    store
        .find_shards(&servers)
        .await
        .map_err(|error: Error| match error.downcast_ref::<redis::RedisError>() {
            Some(cause) if error.kind() != ErrorKind::InvalidInput => unreachable("Redis", &address, cause),
            _ => error.into(),
        })
}

fn unreachable(what: &str, address: &str, cause: &dyn Display) -> Failure {
    Failure::new(
        code::FAILED,
        format!("could not connect to {what} at {address}: {cause}; check the URL, and that the server is running"),
    )
}
