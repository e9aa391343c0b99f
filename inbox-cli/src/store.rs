//! Opens the store that a URL names. Errors contain neither the URL nor its password.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::{RedisInbox, Servers, Shards, redis};
use inbox::sqlite::{SqliteInbox, SqliteTable};
use inbox::{Error, ErrorKind};
use sqlx::mysql::{MySqlConnectOptions, MySqlConnection, MySqlPool, MySqlPoolOptions};
use sqlx::postgres::{PgConnectOptions, PgConnection, PgPool, PgPoolOptions};
use sqlx::{ConnectOptions, Connection};
use url::Url;

use crate::failure::{Failure, Result, code};

/// How long to wait for a connection.
const PATIENCE: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "use postgres://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE, sqlite:PATH or redis://HOST";

/// Where a store is.
pub(crate) enum Location {
    Postgres(Box<PgConnectOptions>),
    MySql(Box<MySqlConnectOptions>),
    Sqlite(PathBuf),
    Redis(Box<Servers>),
}

impl Location {
    pub(crate) fn parse(url: Option<&str>) -> Result<Self> {
        let url = url.unwrap_or_default();
        if url.is_empty() {
            return Err(Failure::usage(format!(
                "no store is given; set INBOX_STORE or --store; {EXAMPLES}"
            )));
        }
        if let Some(path) = url.strip_prefix("sqlite:") {
            // Other tools write `sqlite://PATH`.
            let path = path.strip_prefix("//").unwrap_or(path);
            return match path {
                "" => Err(Failure::usage(
                    "the path of the SQLite database is missing; use sqlite:PATH",
                )),
                ":memory:" => Err(Failure::usage(
                    "a database in memory has no messages of other programs; use a file",
                )),
                path => Ok(Self::Sqlite(path.into())),
            };
        }
        let invalid = |why: &dyn Display| Failure::usage(format!("the URL of the store is invalid: {why}; {EXAMPLES}"));
        match url
            .split([':', '+'])
            .next()
            .unwrap_or_default()
            .trim()
            .to_lowercase()
            .as_str()
        {
            "redis" | "rediss" | "valkey" | "valkeys" => {
                return Ok(Self::Redis(Box::new(url.parse().map_err(|error| invalid(&error))?)));
            }
            "postgres" | "postgresql" | "mysql" | "mariadb" if has_several_hosts(url) => {
                return Err(Failure::usage(
                    "the URL names several hosts, but this command connects to one; give the address of the primary, \
                     or of a proxy that follows it, such as HAProxy",
                ));
            }
            _ => {}
        }
        let url = Url::parse(url).map_err(|error| invalid(&error))?;
        match url.scheme() {
            "postgres" | "postgresql" => {
                let options = PgConnectOptions::from_url(&url).map_err(|error| invalid(&error))?;
                Ok(Self::Postgres(Box::new(options.application_name("inbox"))))
            }
            "mysql" | "mariadb" => {
                let options = MySqlConnectOptions::from_url(&url).map_err(|error| invalid(&error))?;
                Ok(Self::MySql(Box::new(options)))
            }
            _ => Err(invalid(&"this kind of store is unknown")),
        }
    }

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

/// Recognizes `SCHEME://A,B/DATABASE` and `?host=A,B`.
fn has_several_hosts(url: &str) -> bool {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let authority = address.split('/').nth(2).unwrap_or_default();
    let hosts = authority.rsplit('@').take(1);
    let parameters = query.split('&').filter_map(|parameter| parameter.strip_prefix("host="));
    hosts.chain(parameters).any(|hosts| hosts.contains(','))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_hosts_are_accepted_or_explained() {
        for url in [
            "postgres://127.0.0.1:1,127.0.0.1:2/db",
            "postgresql:///db?host=a,b",
            "mysql://u:p@a,b/db",
        ] {
            assert!(
                Location::parse(Some(url)).is_err_and(|failure| failure.message.contains("proxy")),
                "{url}"
            );
        }
        for url in [
            "postgres://u:p,q@a/db,1",
            "redis+cluster://a:1,b:2",
            "valkey+sentinel://a,b/main",
        ] {
            assert!(Location::parse(Some(url)).is_ok(), "{url}");
        }
    }
}
