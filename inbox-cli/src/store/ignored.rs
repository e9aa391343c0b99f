//! Warns about the URL parameters that neither the CLI nor the driver applies.
//!
//! sqlx and the Redis driver skip unknown parameters without an error, so we keep a list of those that they apply.
//! Compare it with the drivers' URL parsers after an upgrade. A parameter that is missing here only causes a warning.

use super::parameters::{ESCAPING_ADVICE, Parameter, Parameters, fold};
use super::tls::Driver;
use crate::text::echo;

/// The caution for a parameter that selects another schema or database. We must not start to honor such parameters,
/// because an existing `inbox exec` job would no longer find its records.
const SWITCHING: &str = "Switching leaves existing records behind, so completed work can run again";

/// What the URL connects to, as far as that decides which parameters apply.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Postgres,
    MySql,
    Sqlite,
    Redis { database: i64 },
    RedisSentinel { database: i64 },
    RedisCluster,
    RedisSocket,
}

impl Target {
    /// Returns the target of the valid Redis URL `SCHEME:REST`.
    pub(super) fn redis(scheme: &str, rest: &str) -> Self {
        let address = rest
            .trim_start_matches('/')
            .split(['?', '#'])
            .next()
            .unwrap_or_default();
        let number = |segment| address.split('/').nth(segment)?.parse().ok();
        match scheme.split_once('+').unwrap_or_default().1 {
            "sentinel" => Self::RedisSentinel {
                database: number(2).unwrap_or(0),
            },
            "cluster" => Self::RedisCluster,
            "unix" => Self::RedisSocket,
            _ => Self::Redis {
                database: number(1).unwrap_or(0),
            },
        }
    }

    /// Removes the parameters that the driver or the store applies. The `tls` module has already removed those for TLS.
    fn remove_applied(self, parameters: &mut Parameters) {
        let names: &[&str] = match self {
            Self::Postgres => {
                parameters.take_own_if(|name| name.starts_with("options[") && name.ends_with(']'));
                // sqlx also reads `application_name`, but the CLI overwrites it.
                &[
                    "dbname",
                    "host",
                    "hostaddr",
                    "options",
                    "password",
                    "port",
                    "statement-cache-capacity",
                    "user",
                ]
            }
            Self::MySql => &[
                "charset",
                "collation",
                "socket",
                "statement-cache-capacity",
                "time-zone",
                "timezone",
            ],
            Self::Sqlite => {
                // The CLI always opens the file for reading and writing.
                parameters.take("mode", |mode| matches!(mode, "rw" | "rwc").then_some(()));
                &[]
            }
            Self::Redis { .. } | Self::RedisCluster => &["protocol", "replicas"],
            Self::RedisSentinel { .. } => &["protocol", "replicas", "sentinel_password", "sentinel_user"],
            Self::RedisSocket => &["db", "pass", "protocol", "replicas", "user"],
        };
        parameters.take_own(names);
    }

    const fn tls_driver(self) -> Option<Driver> {
        match self {
            Self::Postgres => Some(Driver::Postgres),
            Self::MySql => Some(Driver::MySql),
            Self::Sqlite => None,
            Self::Redis { .. } | Self::RedisSentinel { .. } | Self::RedisCluster | Self::RedisSocket => {
                Some(Driver::Redis)
            }
        }
    }

    /// Returns advice if `name` is a well-known parameter of other clients.
    fn advice_for_known(self, name: &str) -> Option<String> {
        Some(match (self, &*fold(name)) {
            (Self::Postgres, "schema" | "currentschema" | "searchpath") => format!(
                "the CLI uses the schema in --table, or else the connection's search path (usually `public`). To \
                 choose a schema, pass `--table SCHEMA.inbox_events`. {SWITCHING}"
            ),
            (Self::Postgres, "database" | "db") | (Self::MySql, "database" | "db" | "dbname" | "schema") => format!(
                "the CLI uses the database in the URL's path. To choose a database, write `//HOST/DATABASE`. \
                 {SWITCHING}"
            ),
            (Self::Redis { database }, "database" | "db") => {
                format!("the CLI uses database {database}. To choose a database, write `//HOST/NUMBER`. {SWITCHING}")
            }
            (Self::RedisSentinel { database }, "database" | "db") => format!(
                "the CLI uses database {database}. To choose a database, write `//HOST/NAME/NUMBER`. {SWITCHING}"
            ),
            (Self::Postgres, "applicationname") => "the CLI always connects with the name `inbox`".into(),
            (Self::Postgres, "channelbinding") => format!(
                "the CLI does not support channel binding. To authenticate the server, use {}",
                Driver::Postgres.verified_tls_syntax()
            ),
            (Self::Sqlite | Self::RedisSocket, _) => return None,
            (_, "user" | "username" | "password") => "write credentials as `//USER:PASSWORD@HOST`".into(),
            _ => return None,
        })
    }

    fn warning(self, parameter: &Parameter, state: &str) -> String {
        let named = format!("`{}` in the store URL is {state}", echo(&parameter.name));
        // A well-known name is safe to print wherever it appears, such as after the password in a JDBC URL.
        if let Some(advice) = self.advice_for_known(&parameter.name) {
            return format!("{named}; {advice}");
        }
        let name = fold(&parameter.name);
        let is_about_tls = ["ssl", "tls", "certificate"].iter().any(|part| name.contains(part));
        let advice = match self.tls_driver() {
            Some(driver) if is_about_tls => format!("for TLS, use {}", driver.verified_tls_syntax()),
            _ => "correct or remove it".into(),
        };
        if parameter.may_be_secret {
            format!(
                "parameter {} in the store URL is {state}; {advice}. {ESCAPING_ADVICE}",
                parameter.position
            )
        } else {
            format!("{named}; {advice}")
        }
    }
}

/// Returns a warning for each of the `remaining` parameters that `target` does not apply either.
pub(super) fn warnings(mut remaining: Parameters, target: Target) -> Vec<String> {
    target.remove_applied(&mut remaining);
    let ignored = remaining.into_ignored();
    ignored
        .map(|(parameter, state)| target.warning(&parameter, state))
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use crate::store::location::StoreUrl;

    fn warnings(url: &str) -> Vec<String> {
        StoreUrl::parse(Some(url)).unwrap().warnings
    }

    #[test]
    fn applied_parameters_do_not_warn() {
        for url in [
            "postgres://db?dbname=a&host=b&hostaddr=127.0.0.1&port=1&user=c&password=d&statement-cache-capacity=1",
            "postgres://db?options=-cgeqo%3Doff&options[search_path]=a",
            "postgres://db?sslmode=verify-full&sslrootcert=a&sslcert=b&sslkey=c",
            "mysql://db?charset=a&collation=b&socket=/c&statement-cache-capacity=1&timezone=d&time-zone=e",
            "redis://db?protocol=resp3&replicas=1",
            "redis+cluster://a,b?protocol=2&replicas=1",
            "redis+sentinel://a,b/main?sentinel_user=a&sentinel_password=b&replicas=1",
            #[cfg(unix)]
            "redis+unix:///socket?db=3&user=a&pass=b",
            "sqlite://a.db?mode=rwc",
            "postgres://db?&",
        ] {
            assert_eq!(warnings(url), [""; 0], "{url}");
        }
    }

    #[test]
    fn ignored_parameters_are_named_with_advice() {
        for (url, name, advice) in [
            (
                "postgres://db?channel_binding=s3cret",
                "channel_binding",
                "`sslmode=verify-full`",
            ),
            (
                "postgres://db?application_name=s3cret",
                "application_name",
                "the name `inbox`",
            ),
            ("postgres://db?options[a=s3cret", "options[a", "remove it"),
            ("postgres://db?Port=s3cret", "Port", "remove it"),
            ("postgres://u:p@db?invented=s3cret&password=a", "invented", "remove it"),
            ("postgres://db?user=a@b&invented=s3cret", "invented", "remove it"),
            ("mysql://db?password=s3cret", "password", "`//USER:PASSWORD@HOST`"),
            ("redis://db?sentinel_password=s3cret", "sentinel_password", "remove it"),
            ("redis://db?pass=s3cret", "pass", "remove it"),
            ("sqlite:a.db?mode=rwc&cache=s3cret", "cache", "remove it"),
        ] {
            let [warning] = warnings(url).try_into().unwrap();
            assert!(
                warning.starts_with(&format!("`{name}` in the store URL is ignored; ")),
                "{warning}"
            );
            assert!(warning.contains(advice) && !warning.contains("s3cret"), "{warning}");
        }
    }

    #[test]
    fn location_parameters_name_the_location_in_use() {
        for (url, location, syntax) in [
            ("postgres://db?schema=a", "usually `public`", "--table SCHEMA."),
            (
                "jdbc:postgresql://db?password=a&currentSchema=b",
                "usually `public`",
                "--table SCHEMA.",
            ),
            ("mysql://db/shop?database=a", "the URL's path", "//HOST/DATABASE"),
            ("redis://db?db=3", "database 0.", "//HOST/NUMBER"),
            ("redis://:a@db:7/5?db=3", "database 5.", "//HOST/NUMBER"),
            ("redis+sentinel://a,b/7?db=3", "database 0.", "//HOST/NAME/NUMBER"),
            ("redis+sentinel://a,b/main/5?db=3", "database 5.", "//HOST/NAME/NUMBER"),
        ] {
            let [warning] = warnings(url).try_into().unwrap();
            for text in [location, syntax, "leaves existing records behind"] {
                assert!(warning.contains(text), "{url}: {warning}");
            }
        }
    }

    #[test]
    fn possible_password_fragments_are_identified_by_position() {
        for (url, position) in [
            ("postgres://user:12?s3cret=a@db/shop", 1),
            ("postgres://user:12?s3cret=a#b@db/shop", 1),
            ("mysql://user:a@b?s3cret=c@db/shop", 1),
            ("redis://user:12?ssls3cret=a@db", 1),
            ("postgres://db?password=a&s3cret", 2),
            ("postgres://db?password:s3cret", 1),
            ("postgres://db?password%3Ds3cret", 1),
            ("jdbc:mysql://db?user=a&password=b&s3cret=c", 3),
            ("redis+sentinel://db/main?sentinel_password=a&s3cret=b", 2),
        ] {
            let [warning] = warnings(url).try_into().unwrap();
            assert!(
                warning.starts_with(&format!("parameter {position} in the store URL is ignored")),
                "{warning}"
            );
            assert!(!warning.contains("s3cret"), "{warning}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2_000, ..ProptestConfig::default() })]

        #[test]
        fn unescaped_passwords_never_appear_in_warnings(
            scheme in "postgres|mysql|jdbc:mysql|redis",
            password in "(1\\?)?(XYZ|XYZ=|ssl|1|[?&=#@/;:]){1,8}",
        ) {
            for url in [format!("{scheme}://user:{password}@db/0"), format!("{scheme}://db/0?password={password}")] {
                let warnings = StoreUrl::parse(Some(&url)).map(|url| url.warnings.concat()).unwrap_or_default();
                prop_assert!(!warnings.contains("XYZ"), "{url}: {warnings}");
            }
        }
    }
}
