//! Parses store URLs, including variants from other tools, such as JDBC URLs. Error messages never contain the URL or
//! its password.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use inbox::input::MAX_TEXT;
use inbox::redis::Servers;
use sqlx::ConnectOptions;
use sqlx::mysql::MySqlConnectOptions;
use sqlx::postgres::PgConnectOptions;
use url::{Position, Url};

use super::ignored::{self, Target};
use super::parameters::{Parameters, has_appended_secret};
use super::tls::{TlsReport, configure_mysql, configure_postgres, translate_redis};
use crate::failure::{Failure, Result};
use crate::text::echo;

const EXAMPLES: &str = "use postgres://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE, sqlite:PATH, redis://HOST or \
                        mongodb://HOST/DATABASE";

/// Where a store is, and how to connect to it.
pub(crate) enum Location {
    Postgres(Box<PgConnectOptions>),
    MySql(Box<MySqlConnectOptions>),
    Sqlite(PathBuf),
    Redis(Box<Servers>),
    /// The unparsed URL. The MongoDB store parses it later, because that may require a DNS lookup.
    MongoDb(String),
}

/// A parsed store URL.
pub(crate) struct StoreUrl {
    pub(super) location: Location,
    pub(super) tls: TlsReport,
    /// Warnings about parameters that are not fully applied. They never include values, which may be secrets.
    pub(super) warnings: Vec<String>,
}

impl StoreUrl {
    pub(crate) fn parse(url: Option<&str>) -> Result<Self> {
        let url = url.unwrap_or_default().trim();
        if url.is_empty() {
            return Err(Failure::usage(format!(
                "no store specified; set INBOX_STORE or --store; {EXAMPLES}"
            )));
        }
        if url.len() > MAX_TEXT {
            return Err(invalid(format!("it is longer than {MAX_TEXT} bytes")));
        }
        let is_jdbc = url.starts_with("jdbc:");
        let (scheme, rest) = url.trim_start_matches("jdbc:").split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        // Ignore the scheme's `+` suffix when matching. It names a discovery method (`redis+sentinel`) or a driver
        // (`postgresql+asyncpg`).
        match scheme.split('+').next().unwrap_or_default() {
            // A driver suffix indicates a SQLAlchemy URL, in which `///path` is relative and `////path` is absolute.
            "sqlite" if scheme.contains('+') => Self::sqlite(rest.strip_prefix("///").unwrap_or(rest)),
            "sqlite" | "sqlite3" => Self::sqlite(rest),
            "postgres" | "postgresql" => Self::postgres(rest, is_jdbc),
            "mysql" | "mariadb" => Self::mysql(&scheme, rest, is_jdbc),
            "redis" | "rediss" | "valkey" | "valkeys" => Self::redis(&scheme, rest),
            // MongoDB's driver rejects parameters that it does not know.
            "mongodb" => Ok(Self {
                location: Location::MongoDb(format!("{scheme}:{rest}")),
                tls: TlsReport::default(),
                warnings: Vec::new(),
            }),
            _ => Err(invalid("unknown scheme")),
        }
    }

    fn new(location: Location, tls: TlsReport, remaining: Parameters, target: Target) -> Self {
        let mut warnings = Vec::from_iter(tls.shortfall.clone());
        warnings.extend(ignored::warnings(remaining, target));
        Self {
            location,
            tls,
            warnings,
        }
    }

    fn postgres(rest: &str, is_jdbc: bool) -> Result<Self> {
        let url = sql_url("postgres", rest)?;
        let mut parameters = sql_parameters(&url);
        let (options, tls) = configure_postgres(sql_options(&url)?, &mut parameters, is_jdbc);
        check_names(
            options.get_host(),
            options.get_socket(),
            options.get_username(),
            options.get_database(),
        )?;
        let location = Location::Postgres(Box::new(options.application_name("inbox")));
        Ok(Self::new(location, tls, parameters, Target::Postgres))
    }

    fn mysql(scheme: &str, rest: &str, is_jdbc: bool) -> Result<Self> {
        let url = sql_url("mysql", rest)?;
        let mut parameters = sql_parameters(&url);
        let (mut options, tls) = configure_mysql(sql_options(&url)?, &mut parameters, scheme);
        // JDBC URLs pass credentials as parameters. sqlx ignores those, and would log in as root.
        if is_jdbc && url.username().is_empty() && url.password().is_none() {
            // `password=` means no password, but sqlx would send the hash of an empty string.
            let mut take = |name| parameters.take_own(&[name]).filter(|found| !found.value.is_empty());
            if let Some(user) = take("user") {
                options = options.username(&user.value);
            }
            if let Some(password) = take("password") {
                options = options.password(&password.value);
            }
        }
        check_names(
            options.get_host(),
            options.get_socket(),
            options.get_username(),
            options.get_database(),
        )?;
        Ok(Self::new(
            Location::MySql(Box::new(options)),
            tls,
            parameters,
            Target::MySql,
        ))
    }

    fn redis(scheme: &str, rest: &str) -> Result<Self> {
        check_password(rest)?;
        let query = rest.split_once('?').unwrap_or_default().1;
        // The driver's error would quote the value.
        if let Some(protocol) = Parameters::new(query).take_own(&["protocol"])
            && !["2", "3", "resp2", "resp3"].contains(&&*protocol.value)
        {
            return Err(invalid_value("protocol"));
        }
        let mut parameters = Parameters::new(query);
        let (url, tls) = translate_redis(scheme, rest, &mut parameters);
        let location = Location::Redis(Box::new(redis_servers(&url)?));
        Ok(Self::new(location, tls, parameters, Target::redis(scheme, rest)))
    }

    fn sqlite(rest: &str) -> Result<Self> {
        // Other tools write `sqlite://PATH?OPTIONS`, but a file name can also contain `?`. Given `a.db?x`, we open
        // `a.db`, unless that file is missing and a file named `a.db?x` exists.
        let whole = rest.strip_prefix("//").unwrap_or(rest);
        let (path, query) = match whole.split_once('?') {
            Some((path, query)) if Path::new(path).exists() || !Path::new(whole).exists() => (path, query),
            _ => (whole, ""),
        };
        let has = |option| query.split('&').any(|other| other == option);
        let problem = match path {
            "" => "the SQLite URL has no path; use sqlite:PATH",
            _ if path == ":memory:" || has("mode=memory") => {
                "the CLI cannot access another process's in-memory database; use a database file"
            }
            _ if has("mode=ro") => "the CLI cannot open a database read-only; remove `mode=ro` from the URL",
            _ => {
                let location = Location::Sqlite(path.into());
                return Ok(Self::new(
                    location,
                    TlsReport::default(),
                    Parameters::new(query),
                    Target::Sqlite,
                ));
            }
        };
        Err(Failure::usage(problem))
    }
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
        return Err(invalid("`//` is missing before the user name"));
    }
    check_password(rest)?;
    if has_several_hosts(rest) {
        return Err(Failure::usage(
            "the store URL lists several hosts, but the CLI supports only one; use the address of the primary, or of a \
             proxy that routes to the primary, such as HAProxy",
        ));
    }
    Url::parse(&format!("{scheme}:{rest}")).map_err(invalid)
}

fn sql_parameters(url: &Url) -> Parameters {
    Parameters::new(&url[Position::BeforeQuery..])
}

/// Lets sqlx parse the URL. Its errors can quote a parameter's value, which may include a password, as in
/// `?sslmode=require;password=…`. We therefore look for the parameter that sqlx rejects, and report only its name.
fn sql_options<O: ConnectOptions>(url: &Url) -> Result<O> {
    O::from_url(url).map_err(|_| {
        let mut probe = url.clone();
        probe.set_query(None);
        if let Err(error) = O::from_url(&probe) {
            return invalid(error);
        }
        let rejected = url.query_pairs().find(|(name, value)| {
            probe.query_pairs_mut().clear().append_pair(name, value);
            O::from_url(&probe).is_err()
        });
        rejected.map_or_else(|| invalid("its parameters conflict"), |(name, _)| invalid_value(&name))
    })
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
        "invalid store URL: the password seems to contain a special character; in passwords and user names, \
         write # as %23, / as %2F, ? as %3F and @ as %40",
    ))
}

/// Rejects a URL that separates its password with `;`, as in `?user=app;password=…`. The password would become part of
/// a name that connection errors quote.
fn check_names(host: &str, socket: Option<&PathBuf>, user: &str, database: Option<&str>) -> Result<()> {
    let socket = socket.and_then(|path| path.to_str());
    let mut names = [Some(host), socket, Some(user), database].into_iter().flatten();
    if names.any(has_appended_secret) {
        return Err(Failure::usage(
            "invalid store URL: `;` does not separate parameters; write credentials as `//USER:PASSWORD@HOST`",
        ));
    }
    Ok(())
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
    Failure::usage(format!("invalid store URL: {why}; {EXAMPLES}"))
}

/// `name` is a parameter that the driver knows, so it is safe to print.
fn invalid_value(name: &str) -> Failure {
    Failure::usage(format!("invalid store URL: `{name}` has an invalid value"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Parses a URL and returns its address or path, or the error message.
    fn read(url: &str) -> String {
        match StoreUrl::parse(Some(url)).map(|url| url.location) {
            Ok(Location::Postgres(options)) => format!("{}:{}", options.get_host(), options.get_port()),
            Ok(Location::MySql(options)) => format!("{}:{}", options.get_host(), options.get_port()),
            Ok(Location::Redis(servers)) => servers.to_string(),
            Ok(Location::MongoDb(url)) => url,
            Ok(Location::Sqlite(path)) => path.display().to_string(),
            Err(failure) => failure.message,
        }
    }

    #[test]
    fn urls_from_other_tools_are_parsed() {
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
        assert!(read("sqlite:a.db?mode=memory").contains("in-memory"));
        assert!(read(&format!("sqlite:{}", "a".repeat(MAX_TEXT))).contains("longer than 4096 bytes"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn password_is_parsed_or_rejected_with_advice(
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
        fn errors_omit_the_password(scheme in "postgres|mysql|redis(\\+sentinel)?|\\PC{0,5}", rest in "\\PC{0,20}") {
            let result = read(&format!("{scheme}://user:s3cret@{rest}"));
            prop_assert!(!result.contains("s3cret"), "{result}");
        }
    }

    #[test]
    fn invalid_values_are_reported_by_name_only() {
        for (url, name) in [
            ("postgres://db/shop?a=b&sslmode=require;password=s3cret", "sslmode"),
            ("postgres://db/shop?port=s3cret", "port"),
            ("mysql://db/shop?ssl-mode=s3cret", "ssl-mode"),
            ("redis://db?protocol=s3cret", "protocol"),
        ] {
            assert_eq!(read(url), format!("invalid store URL: `{name}` has an invalid value"));
        }
    }

    #[test]
    fn password_after_a_semicolon_is_not_sent_as_part_of_a_name() {
        for url in [
            "jdbc:mysql://db/shop?user=app;password=s3cret",
            "jdbc:mysql://db/shop;user=app;password=s3cret",
            "postgres://db/shop?user=app;Password=s3cret",
            "postgres://db?dbname=shop;pwd=s3cret",
            "postgres://db;user=app;password=s3cret",
            "postgres:///shop?host=/run/postgresql;password=s3cret",
            "mysql://db;password=s3cret",
            "mysql://db/shop?socket=/run/mysql.sock;password=s3cret",
        ] {
            assert!(read(url).contains("`;` does not separate parameters"), "{url}");
        }
        for url in [
            "postgres://app:a;password=b@db:7/shop",
            "postgres://db:7/a;b?user=c;d=e&password=a;password=b",
            "mysql://app@db:7/shop?user=a;password=b",
        ] {
            assert_eq!(read(url), "db:7", "{url}");
        }
    }

    #[test]
    fn only_jdbc_urls_without_credentials_take_the_mysql_user_from_a_parameter() {
        for (url, user, warnings) in [
            ("jdbc:mysql://db/shop?user=app&password=pw", "app", 0),
            ("jdbc:mariadb://db/shop?password=pw&user=app%40eu", "app@eu", 0),
            ("jdbc:mysql://db/shop?user=&password=", "root", 0),
            ("jdbc:mysql://owner@db/shop?user=app&password=pw", "owner", 2),
            ("jdbc:mysql://:pw@db/shop?user=app", "root", 1),
            ("mysql://db/shop?user=app&password=pw", "root", 2),
        ] {
            let parsed = StoreUrl::parse(Some(url)).unwrap();
            assert!(
                matches!(parsed.location, Location::MySql(options) if options.get_username() == user),
                "{url}"
            );
            assert_eq!(parsed.warnings.len(), warnings, "{url}");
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
                StoreUrl::parse(Some(url)).is_err_and(|failure| failure.message.contains("proxy")),
                "{url}"
            );
        }
        for url in [
            "postgres://u:p,q@a/db,1",
            "redis+cluster://a:1,b:2",
            "valkey+sentinel://a,b/main",
            "mongodb://a:1,b:2/shop",
        ] {
            assert!(StoreUrl::parse(Some(url)).is_ok(), "{url}");
        }
    }
}
