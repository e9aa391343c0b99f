//! Selects a store by the URL's scheme. The store parses the URL, so the CLI accepts what an application accepts.

use std::path::{Path, PathBuf};

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::Servers;
use inbox::sqlite::SqliteInbox;
use sqlx::mysql::MySqlConnectOptions;
use sqlx::postgres::PgConnectOptions;

use super::tls::Driver;
use crate::failure::{Failure, Result};
use crate::text::echo;

const EXAMPLES: &str = "use postgres://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE, sqlite:PATH, redis://HOST or \
                        mongodb://HOST/DATABASE";

/// Where a store is, and how to connect to it.
pub(crate) enum Location {
    Postgres(Box<PgConnectOptions>),
    MySql(Box<MySqlConnectOptions>),
    Sqlite(PathBuf),
    Redis {
        servers: Box<Servers>,
        /// Set if the connections use TLS.
        tls: Option<Driver>,
    },
    /// The unparsed URL. The MongoDB store parses it later, because that may require a DNS lookup.
    MongoDb(String),
}

impl Location {
    pub(crate) fn parse(url: Option<&str>) -> Result<Self> {
        let url = url.unwrap_or_default().trim();
        if url.is_empty() {
            return Err(Failure::usage(format!(
                "no store specified; set INBOX_STORE or --store; {EXAMPLES}"
            )));
        }
        // The store checks a suffix such as `+sentinel`.
        let scheme = url.split([':', '+']).next().unwrap_or_default().to_ascii_lowercase();
        Ok(match &*scheme {
            "postgres" | "postgresql" => Self::Postgres(Box::new(PostgresInbox::parse_url(url)?)),
            "mysql" | "mariadb" => Self::MySql(Box::new(MySqlInbox::parse_url(url)?)),
            "sqlite" => match SqliteInbox::parse_url(url)? {
                path if path == Path::new(":memory:") => {
                    return Err(Failure::usage(
                        "the CLI cannot access another process's in-memory database; use a database file",
                    ));
                }
                path => Self::Sqlite(path),
            },
            "redis" | "rediss" | "valkey" | "valkeys" | "unix" => {
                // The error can quote the path of a TLS file.
                let servers = url.parse::<Servers>();
                Self::Redis {
                    servers: Box::new(servers.map_err(|error| Failure::usage(echo(&error.to_string())))?),
                    tls: matches!(&*scheme, "rediss" | "valkeys").then_some(Driver::Redis),
                }
            }
            "mongodb" => Self::MongoDb(url.into()),
            "jdbc" => return Err(Failure::usage(format!("invalid store URL: remove `jdbc:`; {EXAMPLES}"))),
            _ => return Err(Failure::usage(format!("invalid store URL: unknown scheme; {EXAMPLES}"))),
        })
    }
}
