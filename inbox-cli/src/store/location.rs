//! Parses store URLs, including variants from other tools, such as JDBC URLs. Error messages never contain the URL or
//! its password.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use inbox::input::MAX_TEXT;
use inbox::redis::Servers;
use sqlx::ConnectOptions;
use sqlx::mysql::MySqlConnectOptions;
use sqlx::postgres::PgConnectOptions;
use url::Url;

use super::tls::{TlsReport, configure_mysql, configure_postgres, translate_redis};
use crate::failure::{Failure, Result};
use crate::text::echo;

const EXAMPLES: &str = "use postgres://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE, sqlite:PATH, redis://HOST or \
                        mongodb://HOST/DATABASE";

/// A parsed store URL.
pub(crate) enum Location {
    Postgres(Box<PgConnectOptions>),
    MySql(Box<MySqlConnectOptions>),
    Sqlite(PathBuf),
    Redis(Box<Servers>),
    /// The unparsed URL. The MongoDB store parses it later, because that may require a DNS lookup.
    MongoDb(String),
}

impl Location {
    pub(crate) fn parse(url: Option<&str>) -> Result<(Self, TlsReport)> {
        let url = url.unwrap_or_default().trim();
        if url.is_empty() {
            return Err(Failure::usage(format!(
                "no store is given; set INBOX_STORE or --store; {EXAMPLES}"
            )));
        }
        if url.len() > MAX_TEXT {
            return Err(invalid(format!("it has more than {MAX_TEXT} bytes")));
        }
        let (scheme, rest) = url.trim_start_matches("jdbc:").split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let untranslated = |location| (location, TlsReport::default());
        // Ignore the scheme's `+` suffix when matching. It names a discovery method (`redis+sentinel`) or a driver
        // (`postgresql+asyncpg`).
        match scheme.split('+').next().unwrap_or_default() {
            // A driver suffix indicates a SQLAlchemy URL, in which `///path` is relative and `////path` is absolute.
            "sqlite" if scheme.contains('+') => {
                let path = sqlite_path(rest.strip_prefix("///").unwrap_or(rest))?;
                Ok(untranslated(Self::Sqlite(path)))
            }
            "sqlite" | "sqlite3" => Ok(untranslated(Self::Sqlite(sqlite_path(rest)?))),
            "postgres" | "postgresql" => {
                let is_jdbc = url.starts_with("jdbc:");
                let url = sql_url("postgres", rest)?;
                let options = PgConnectOptions::from_url(&url).map_err(invalid)?;
                let (options, tls) = configure_postgres(options, url.query().unwrap_or_default(), is_jdbc);
                Ok((Self::Postgres(Box::new(options.application_name("inbox"))), tls))
            }
            "mysql" | "mariadb" => {
                let url = sql_url("mysql", rest)?;
                let options = MySqlConnectOptions::from_url(&url).map_err(invalid)?;
                let (options, tls) = configure_mysql(options, url.query().unwrap_or_default(), &scheme);
                Ok((Self::MySql(Box::new(options)), tls))
            }
            "redis" | "rediss" | "valkey" | "valkeys" => {
                check_password(rest)?;
                let (url, tls) = translate_redis(&scheme, rest);
                Ok((Self::Redis(Box::new(redis_servers(&url)?)), tls))
            }
            // MongoDB's driver rejects parameters that it does not know.
            "mongodb" => Ok(untranslated(Self::MongoDb(format!("{scheme}:{rest}")))),
            _ => Err(invalid("this kind of store is unknown")),
        }
    }
}

fn sqlite_path(rest: &str) -> Result<PathBuf> {
    // Other tools write `sqlite://PATH?OPTIONS`, but a file name can also contain `?`. Given `a.db?x`, we open `a.db`,
    // unless that file is missing and a file named `a.db?x` exists.
    let whole = rest.strip_prefix("//").unwrap_or(rest);
    let (path, options) = match whole.split_once('?') {
        Some((path, options)) if Path::new(path).exists() || !Path::new(whole).exists() => (path, options),
        _ => (whole, ""),
    };
    let has = |option| options.split('&').any(|other| other == option);
    let problem = match path {
        "" => "the path of the SQLite database is missing; use sqlite:PATH",
        _ if path == ":memory:" || has("mode=memory") => {
            "a database in memory has no messages of other programs; use a file"
        }
        _ if has("mode=ro") => "this program cannot open a database read-only; remove `mode=ro` from the URL",
        _ => return Ok(path.into()),
    };
    Err(Failure::usage(problem))
}

fn redis_servers(url: &str) -> Result<Servers> {
    url.parse()
        .map_err(|error: inbox::Error| match error.downcast_ref::<std::io::Error>() {
            // An I/O error means that the URL is valid, but names a certificate file that cannot be loaded.
            Some(_) => Failure::usage(echo(&error.to_string())),
            None => invalid(error),
        })
}

fn sql_url(scheme: &str, rest: &str) -> Result<Url> {
    // Without `//`, the driver would connect to its default host and treat the rest of the URL, including the
    // credentials, as the database name.
    if !rest.starts_with("//") && rest.contains('@') {
        return Err(invalid("`//` is missing before the user"));
    }
    check_password(rest)?;
    if has_several_hosts(rest) {
        return Err(Failure::usage(
            "the URL names several hosts, but this command connects to one; give the address of the primary, or of a \
             proxy that follows it, such as HAProxy",
        ));
    }
    Url::parse(&format!("{scheme}:{rest}")).map_err(invalid)
}

/// Rejects a URL whose password contains an unescaped `/`, `?` or `#`. These characters end the URL's authority, so
/// parts of the credentials would be parsed as the host, port and database, and leak into error messages.
fn check_password(rest: &str) -> Result<()> {
    let rest = rest.strip_prefix("//").unwrap_or(rest);
    let (authority, tail) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let Some((before_at, _)) = tail.rsplit_once('@') else {
        return Ok(());
    };
    let is_in_parameter = before_at.split_once('?').is_some_and(|(_, query)| query.contains('='));
    if !authority.contains(':') || is_in_parameter {
        return Ok(());
    }
    Err(Failure::usage(
        "the URL of the store is invalid: its password seems to contain a special character; in passwords and names, \
         write # as %23, / as %2F, ? as %3F and @ as %40",
    ))
}

/// Returns whether the URL lists several hosts, as in `//A,B/DATABASE` or `?host=A,B`.
fn has_several_hosts(url: &str) -> bool {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let authority = address.split('/').nth(2).unwrap_or_default();
    let hosts = authority.rsplit('@').take(1);
    let parameters = query.split('&').filter_map(|parameter| parameter.strip_prefix("host="));
    hosts.chain(parameters).any(|hosts| hosts.contains(','))
}

fn invalid(why: impl Display) -> Failure {
    let why = echo(&why.to_string());
    Failure::usage(format!("the URL of the store is invalid: {why}; {EXAMPLES}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Parses a URL and returns its address or path, or the error message.
    fn read(url: &str) -> String {
        match Location::parse(Some(url)).map(|(location, _)| location) {
            Ok(Location::Postgres(options)) => format!("{}:{}", options.get_host(), options.get_port()),
            Ok(Location::MySql(options)) => format!("{}:{}", options.get_host(), options.get_port()),
            Ok(Location::Redis(servers)) => servers.to_string(),
            Ok(Location::MongoDb(url)) => url,
            Ok(Location::Sqlite(path)) => path.display().to_string(),
            Err(failure) => failure.message,
        }
    }

    #[test]
    fn urls_of_other_tools_are_understood() {
        for (url, expected) in [
            ("sqlite://a.db?mode=rwc", "a.db"),
            ("sqlite+aiosqlite:///data/a.db\r", "data/a.db"),
            ("sqlite+aiosqlite:////data/a.db", "/data/a.db"),
            ("sqlite:///data/a.db", "/data/a.db"),
            ("postgresql+asyncpg://u:p@db:7/shop", "db:7"),
            ("jdbc:postgresql://db:7/shop?user=u@example.com", "db:7"),
            (" MySQL+pymysql://u:p%23@db:7/shop", "db:7"),
            ("valkey://db:7", "db:7"),
            (
                "MongoDB+SRV://db.example.com/Shop\n",
                "mongodb+srv://db.example.com/Shop",
            ),
        ] {
            assert_eq!(read(url), expected, "{url}");
        }
        assert!(read("sqlite:a.db?mode=memory").contains("in memory"));
        assert!(read(&format!("sqlite:{}", "a".repeat(MAX_TEXT))).contains("more than 4096 bytes"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn password_is_understood_or_explained(
            scheme in "postgres|mysql|redis|valkey\\+cluster",
            password in "[0-9a#/?@:,!]{1,8}",
        ) {
            let result = read(&format!("{scheme}://user:{password}@db:7/0"));
            if password.contains(['#', '/', '?']) {
                prop_assert!(result.contains("write # as %23"), "{result}");
            } else {
                prop_assert_eq!(result, "db:7");
            }
        }

        #[test]
        fn no_text_shows_the_password(scheme in "postgres|mysql|redis(\\+sentinel)?|\\PC{0,5}", rest in "\\PC{0,20}") {
            let result = read(&format!("{scheme}://user:s3cret@{rest}"));
            prop_assert!(!result.contains("s3cret"), "{result}");
        }
    }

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
            "mongodb://a:1,b:2/shop",
        ] {
            assert!(Location::parse(Some(url)).is_ok(), "{url}");
        }
    }
}
