//! The TLS parameters of the MySQL and MariaDB drivers for Java, Python, Node.js and Go.

use serde::Deserialize;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};

use super::mode::{Demand, Mode, shortfall};
use super::{Driver, TlsReport, client_certificate_remedy};
use crate::store::parameters::{Parameter, Parameters, flag, fold};

/// Applies the TLS parameters that sqlx does not understand to `options`.
///
/// - `options`: what sqlx has parsed from the URL.
/// - `parameters`: the URL's parameters. The TLS parameters that are applied are removed.
/// - `scheme`: the URL's original scheme, such as `mysql+pymysql`.
pub(crate) fn configure_mysql(
    mut options: MySqlConnectOptions,
    parameters: &mut Parameters,
    scheme: &str,
) -> (MySqlConnectOptions, TlsReport) {
    let has_own_mode = parameters.take_own(&["sslmode", "ssl-mode"]).is_some();
    parameters.take_own(&["tls-sni-servername"]);
    let own_files = Files::take_own(parameters);
    let files = Files::take_translated(parameters);

    let explicit = take_mode(parameters);
    let implied = [
        take_jdbc_flags(parameters, scheme),
        take_python_flags(parameters, &files, own_files.ca.is_some(), scheme),
        take_prisma(parameters),
        take_node(parameters),
        take_go(parameters),
    ];
    let mut demands: Vec<Demand> = implied.into_iter().flatten().collect();
    // In every tool, an explicit mode overrides the flags.
    let strictest = demands.iter().map(|demand| demand.mode).max();
    let mode = explicit.as_ref().map(|demand| demand.mode).or(strictest);
    let mode = mode.filter(|_| !has_own_mode);
    demands.extend(explicit);
    let mut actual = from_driver(options.get_ssl_mode());
    if let Some(mode) = mode.filter(|mode| *mode > actual) {
        options = options.ssl_mode(to_driver(mode));
        actual = mode;
    }

    let is_off = actual == Mode::Off || mode == Some(Mode::Off);
    let files = if is_off { own_files } else { own_files.or(files) };
    if !is_off {
        demands.extend(files.ca.iter().map(Demand::of_ca_file));
        // A client certificate would come with a key. A certificate without a key may be from a Prisma URL, in which
        // `sslcert` names the CA file and turns TLS on. Warn as we would for a CA file.
        let lone_certificate = files.certificate.iter().filter(|_| files.key.is_none());
        demands.extend(lone_certificate.map(|file| Demand::of_ca_file(file).expecting(Mode::VerifyCa)));
        // Given a client certificate, some drivers require TLS, while others still fall back to plaintext. We allow the
        // fallback, but warn about it.
        let expect_tls = |file| Demand::new(file, Mode::Prefer).expecting(Mode::Require);
        demands.extend(files.certificate.iter().map(expect_tls));
    }
    let options = files.apply(options);
    let report = TlsReport {
        shortfall: shortfall(&demands, actual, Driver::MySql),
        certificate_remedy: files.certificate_remedy(),
        files: [files.certificate, files.key, files.ca].into_iter().flatten().collect(),
        driver: (actual > Mode::Off).then_some(Driver::MySql),
    };
    (options, report)
}

/// The parameters that name PEM files.
struct Files {
    ca: Option<Parameter>,
    certificate: Option<Parameter>,
    key: Option<Parameter>,
}

impl Files {
    fn take_own(parameters: &mut Parameters) -> Self {
        Self {
            ca: parameters.take_own(&["sslca", "ssl-ca"]),
            certificate: parameters.take_own(&["sslcert", "ssl-cert"]),
            key: parameters.take_own(&["sslkey", "ssl-key"]),
        }
    }

    fn take_translated(parameters: &mut Parameters) -> Self {
        // Accept only file paths. MariaDB's JDBC driver also allows a Java classpath resource or inline PEM text here,
        // which we do not translate.
        let is_path = |value: &str| !value.starts_with("classpath:") && !value.contains("-----BEGIN");
        let mut take = |name| {
            let (file, ()) = parameters.take(name, |value| is_path(value).then_some(()))?;
            Some(file).filter(|file| !file.value.is_empty())
        };
        let ca = take("ssl_ca").or_else(|| take("serverSslCert"));
        let certificate = take("ssl_cert");
        // Without `ssl_key`, read the private key from the certificate file, as the Python drivers do.
        let key = certificate
            .as_ref()
            .map(|file| take("ssl_key").unwrap_or_else(|| file.clone()));
        Self { ca, certificate, key }
    }

    fn or(self, other: Self) -> Self {
        Self {
            ca: self.ca.or(other.ca),
            certificate: self.certificate.or(other.certificate),
            key: self.key.or(other.key),
        }
    }

    fn certificate_remedy(&self) -> Option<String> {
        let certificate = self.certificate.as_ref()?;
        Some(if certificate.name == "sslcert" && self.key.is_none() {
            "rename `sslcert` to `ssl-ca` if it names the CA, as in Prisma URLs; otherwise add `ssl-key=FILE`".into()
        } else {
            client_certificate_remedy(certificate)
        })
    }

    fn apply(&self, mut options: MySqlConnectOptions) -> MySqlConnectOptions {
        if let Some(ca) = &self.ca {
            options = options.ssl_ca(&ca.value);
        }
        if let Some(certificate) = &self.certificate {
            options = options.ssl_client_cert(&certificate.value);
        }
        if let Some(key) = &self.key {
            options = options.ssl_client_key(&key.value);
        }
        options
    }
}

/// Translates the URL parameter that sets the TLS mode: `sslMode` in the MySQL and MariaDB JDBC drivers, or `ssl_mode`
/// in Python's mysqlclient.
fn take_mode(parameters: &mut Parameters) -> Option<Demand> {
    let (parameter, mode) = parameters.take("sslMode", |value| match &*fold(value) {
        "disabled" | "disable" | "false" | "0" => Some(Mode::Off),
        "preferred" => Some(Mode::Prefer),
        "required" | "trust" => Some(Mode::Require),
        "verifyca" => Some(Mode::VerifyCa),
        "verifyidentity" | "verifyfull" | "true" | "1" => Some(Mode::VerifyFull),
        _ => None,
    })?;
    Some(Demand::new(&parameter, mode))
}

/// Translates the boolean URL parameters that MySQL's JDBC driver used before it had `sslMode`.
fn take_jdbc_flags(parameters: &mut Parameters, scheme: &str) -> Option<Demand> {
    let flags = ["useSSL", "requireSSL", "verifyServerCertificate"];
    match flags.map(|name| parameters.take_flag(name)) {
        [Some((uses, false)), _, _] => Some(Demand::new(&uses, Mode::Off)),
        [_, _, Some((verifies, true))] => Some(Demand::new(&verifies, Mode::VerifyCa)),
        [_, Some((requires, true)), _] => Some(Demand::new(&requires, Mode::Require)),
        // MariaDB Connector/J reads this flag as a demand for full verification.
        [Some((uses, true)), _, _] if scheme == "mariadb" => {
            Some(Demand::new(&uses, Mode::Prefer).expecting(Mode::VerifyFull))
        }
        [Some((uses, true)), _, _] => Some(Demand::new(&uses, Mode::Prefer)),
        _ => None,
    }
}

/// Translates the URL parameters of Python's MySQL drivers into a TLS mode. The mode depends on flags such as
/// `ssl_verify_cert`, and also on whether the URL names a CA file or a client certificate.
fn take_python_flags(parameters: &mut Parameters, files: &Files, has_own_ca: bool, scheme: &str) -> Option<Demand> {
    let flags = ["ssl_disabled", "ssl_verify_cert", "ssl_verify_identity"];
    let [disabled, verifies, identity] = flags.map(|name| parameters.take_flag(name));
    // SQLAlchemy parses this flag itself, and also accepts single letters.
    let hostname = parameters.take("ssl_check_hostname", |value| match &*fold(value) {
        "t" | "y" => Some(true),
        "f" | "n" => Some(false),
        _ => flag(value),
    });
    let is_pymysql = scheme.ends_with("+pymysql");
    // The CA file may also come from JDBC's `serverSslCert`. Ignore that one here, because it does not turn TLS on.
    let ca = files.ca.as_ref().filter(|ca| fold(&ca.name) == "sslca");
    // PyMySQL ignores the value of `ssl_check_hostname` unless it has a CA.
    let honors_hostname = !is_pymysql || has_own_ca || files.ca.is_some();
    let identity = identity.or(hostname.clone().filter(|_| honors_hostname));
    let demand = match (disabled, verifies, identity, ca) {
        (Some((disabled, true)), ..) => return Some(Demand::new(&disabled, Mode::Off)),
        (_, _, Some((identity, true)), _) => Demand::new(&identity, Mode::VerifyFull),
        (_, Some((verifies, true)), ..) => Demand::new(&verifies, Mode::VerifyCa),
        // Connector/Python verifies only if a flag says so.
        _ if scheme.ends_with("+mysqlconnector") => return None,
        (_, Some((_, false)), _, Some(ca)) => Demand::new(ca, Mode::Require),
        // The URL names a CA file. SQLAlchemy with PyMySQL then also checks the host name by default. Drivers built on
        // MySQL's C library (the next arm) check only the CA.
        (_, _, None, Some(ca)) if is_pymysql => Demand::new(ca, Mode::VerifyFull),
        (.., Some(ca)) => Demand::new(ca, Mode::VerifyCa),
        // PyMySQL requires TLS as soon as it gets any TLS option, even `ssl_check_hostname=false`.
        _ if is_pymysql => {
            let option = hostname.as_ref().map(|(parameter, _)| parameter);
            Demand::new(option.or(files.certificate.as_ref())?, Mode::Require)
        }
        _ => Demand::new(&hostname.as_ref()?.0, Mode::Prefer).expecting(Mode::Require),
    };
    Some(match hostname {
        Some((_, true)) => demand.expecting(Mode::VerifyFull),
        _ => demand,
    })
}

fn take_prisma(parameters: &mut Parameters) -> Option<Demand> {
    let (parameter, mode) = parameters.take("sslaccept", |value| match value {
        "strict" => Some(Mode::VerifyFull),
        "accept_invalid_certs" => Some(Mode::Require),
        _ => None,
    })?;
    Some(Demand::new(&parameter, mode))
}

/// Translates the `ssl` URL parameter of the Node.js drivers into a TLS mode. The value is a boolean or a JSON object.
fn take_node(parameters: &mut Parameters) -> Option<Demand> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Ssl {
        reject_unauthorized: Option<bool>,
        verify_identity: Option<bool>,
        #[serde(flatten)]
        others: serde_json::Map<String, serde_json::Value>,
    }

    if let Some((parameter, is_on)) = parameters.take_flag("ssl") {
        // Some tools verify the server for `ssl=true`, and others only encrypt.
        let on = Demand::new(&parameter, Mode::Require).expecting(Mode::VerifyFull);
        return Some(if is_on { on } else { Demand::new(&parameter, Mode::Off) });
    }
    let (parameter, ssl) = parameters.take("ssl", |value| serde_json::from_str::<Ssl>(value).ok())?;
    if !ssl.others.is_empty() {
        parameters.note_partly_ignored(&parameter);
    }
    Some(match (ssl.reject_unauthorized, ssl.verify_identity) {
        (Some(false), _) => Demand::new(&parameter, Mode::Require),
        (_, Some(true)) => Demand::new(&parameter, Mode::VerifyFull),
        (_, Some(false)) => Demand::new(&parameter, Mode::VerifyCa),
        // `verifyIdentity` is not set. The mysql2 driver then skips the host name check, but other Node.js drivers do
        // not. We skip the check too, and warn about it.
        (_, None) => Demand::new(&parameter, Mode::VerifyCa).expecting(Mode::VerifyFull),
    })
}

fn take_go(parameters: &mut Parameters) -> Option<Demand> {
    let (parameter, mode) = parameters.take("tls", |value| match value {
        "preferred" => Some(Mode::Prefer),
        "skip-verify" => Some(Mode::Require),
        _ => flag(value).map(|is_on| if is_on { Mode::VerifyFull } else { Mode::Off }),
    })?;
    Some(Demand::new(&parameter, mode))
}

const fn from_driver(mode: MySqlSslMode) -> Mode {
    match mode {
        MySqlSslMode::Disabled => Mode::Off,
        MySqlSslMode::Preferred => Mode::Prefer,
        MySqlSslMode::Required => Mode::Require,
        MySqlSslMode::VerifyCa => Mode::VerifyCa,
        MySqlSslMode::VerifyIdentity => Mode::VerifyFull,
    }
}

const fn to_driver(mode: Mode) -> MySqlSslMode {
    match mode {
        Mode::Off => MySqlSslMode::Disabled,
        Mode::Prefer => MySqlSslMode::Preferred,
        Mode::Require => MySqlSslMode::Required,
        Mode::VerifyCa => MySqlSslMode::VerifyCa,
        Mode::VerifyFull => MySqlSslMode::VerifyIdentity,
    }
}

#[cfg(test)]
mod tests {
    use super::Mode::{Off, Prefer, Require, VerifyCa, VerifyFull};
    use super::*;
    use crate::store::ignored::{self, Target};

    /// `url` is `SCHEME?QUERY`. Also returns the warnings about ignored parameters.
    fn configure(url: &str) -> (Mode, TlsReport, Vec<String>) {
        let (scheme, query) = url.split_once('?').unwrap();
        let options = format!("mysql://db/shop?{query}").parse().unwrap();
        let mut parameters = Parameters::new(query);
        let (options, report) = configure_mysql(options, &mut parameters, scheme);
        let ignored = ignored::warnings(parameters, Target::MySql);
        (from_driver(options.get_ssl_mode()), report, ignored)
    }

    fn check(url: &str, expected: Mode, warns_about: Option<&str>) {
        let (mode, report, ignored) = configure(url);
        assert_eq!(mode, expected, "{url}");
        let names: Vec<_> = report
            .shortfall
            .iter()
            .chain(&ignored)
            .filter_map(|text| text.split('`').nth(1))
            .collect();
        assert_eq!(names, warns_about.as_slice(), "{url}");
    }

    #[test]
    fn parameters_set_the_mode_or_cause_a_warning() {
        for (url, expected, warns_about) in [
            ("?charset=utf8", Prefer, None),
            ("?sslMode=DISABLED&useSSL=false", Prefer, None),
            ("?sslMode=REQUIRED", Require, None),
            ("?sslMode=trust", Require, None),
            ("?ssl_mode=VERIFY_CA", VerifyCa, None),
            ("?sslMode=verify-full&serverSslCert=a", VerifyFull, None),
            (
                "?sslMode=verify-full&serverSslCert=classpath:a",
                VerifyFull,
                Some("serverSslCert"),
            ),
            (
                "?sslMode=REQUIRED&trustCertificateKeyStoreUrl=a",
                Require,
                Some("trustCertificateKeyStoreUrl"),
            ),
            ("?sslMode=always", Prefer, Some("sslMode")),
            ("?sslMode=PREFERRED&requireSSL=true", Prefer, Some("requireSSL")),
            ("?ssl-mode=required&sslMode=VERIFY_IDENTITY", Require, Some("sslMode")),
            ("?ssl-mode=verify_identity&sslMode=DISABLED", VerifyFull, None),
            ("?ssl-mode=disabled&ssl-ca=a", Off, None),
            ("?ssl-mode=verify_ca&ssl-ca=a", VerifyCa, Some("ssl-ca")),
            (
                "?ssl-mode=verify_identity&ssl-ca=a&tls-sni-servername=b",
                VerifyFull,
                None,
            ),
            ("?ssl-ca=a", Prefer, Some("ssl-ca")),
            ("?useSSL=true", Prefer, None),
            ("mariadb?useSSL=true", Prefer, Some("useSSL")),
            (
                "?useSSL=true&requireSSL=true&verifyServerCertificate=false",
                Require,
                None,
            ),
            ("?useSSL=true&verifyServerCertificate=true", VerifyCa, None),
            (
                "?useSSL=false&requireSSL=true&verifyServerCertificate=true",
                Prefer,
                None,
            ),
            ("?ssl_ca=a&ssl_verify_identity=True", VerifyFull, None),
            ("?ssl_verify_cert=true", VerifyCa, None),
            ("?ssl_ca=a&ssl_disabled=true", Prefer, None),
            ("?ssl_ca=a&ssl_mode=REQUIRED", Require, Some("ssl_ca")),
            ("?ssl_ca=a&ssl_verify_cert=false", Require, Some("ssl_ca")),
            ("mysql+mysqldb?ssl_ca=a", VerifyCa, Some("ssl_ca")),
            ("mysql+mysqlconnector?ssl_ca=a", Prefer, Some("ssl_ca")),
            ("mysql+pymysql?ssl_ca=a", VerifyFull, None),
            (
                "mysql+pymysql?ssl_ca=a&ssl_check_hostname=false",
                VerifyCa,
                Some("ssl_ca"),
            ),
            ("mysql+pymysql?ssl_cert=a&ssl_key=b", Require, None),
            ("mysql+pymysql?ssl_ca=", Prefer, None),
            ("mysql?ssl_cert=a&ssl_key=b", Prefer, Some("ssl_cert")),
            ("mysql+mysqldb?ssl_cert=a&ssl_key=b", Prefer, Some("ssl_cert")),
            ("mysql+asyncmy?ssl_cert=a&ssl_key=b", Prefer, Some("ssl_cert")),
            ("mysql+mysqlconnector?ssl_cert=a", Prefer, Some("ssl_cert")),
            ("?ssl-cert=a&ssl-key=b", Prefer, Some("ssl-cert")),
            ("?ssl_cert=a&ssl_mode=REQUIRED", Require, None),
            ("?ssl_cert=a&ssl_mode=DISABLED", Prefer, None),
            ("?ssl_cert=a&ssl-mode=disabled", Off, None),
            ("?sslaccept=strict", VerifyFull, None),
            ("?sslaccept=accept_invalid_certs", Require, None),
            ("?sslcert=a", Prefer, Some("sslcert")),
            ("?ssl=false", Prefer, None),
            ("?ssl=true", Require, Some("ssl")),
            ("?ssl=Amazon RDS", Prefer, Some("ssl")),
            (r#"?ssl={"rejectUnauthorized":false}"#, Require, None),
            (r#"?ssl={"rejectUnauthorized":true}"#, VerifyCa, Some("ssl")),
            (r#"?ssl={"verifyIdentity":true}"#, VerifyFull, None),
            (
                r#"?ssl={"verifyIdentity":true,"minVersion":"TLSv1.3"}"#,
                VerifyFull,
                Some("ssl"),
            ),
            ("?tls=true", VerifyFull, None),
            ("?tls=skip-verify", Require, None),
            ("?tlsVersions=TLSv1.3", Prefer, Some("tlsVersions")),
        ] {
            check(url, expected, warns_about);
        }
    }

    #[test]
    fn ssl_check_hostname_depends_on_the_driver_and_the_ca() {
        const FLAG: Option<&str> = Some("ssl_check_hostname");
        for (driver, rest, expected, warns_about) in [
            ("pymysql", "false", Require, None),
            ("pymysql", "f", Require, None),
            ("pymysql", "true", Require, FLAG),
            ("pymysql", "true&ssl_cert=a", Require, FLAG),
            ("pymysql", "true&ssl_verify_identity=false", Require, FLAG),
            (
                "pymysql",
                "true&ssl_verify_cert=true",
                VerifyCa,
                Some("ssl_verify_cert"),
            ),
            ("pymysql", "true&ssl_ca=a", VerifyFull, None),
            ("pymysql", "true&ssl-ca=a", VerifyFull, None),
            ("pymysql", "true&ssl_disabled=true", Prefer, None),
            ("asyncmy", "false", Prefer, FLAG),
            ("asyncmy", "true", VerifyFull, None),
        ] {
            check(
                &format!("mysql+{driver}?ssl_check_hostname={rest}"),
                expected,
                warns_about,
            );
        }
    }

    #[test]
    fn own_files_win_and_disabled_tls_needs_none() {
        let (_, report, _) = configure("?ssl-ca=own&ssl_ca=other&ssl_cert=both");
        let paths: Vec<_> = report.files.iter().map(|file| &file.value).collect();
        assert_eq!(paths, ["both", "both", "own"]);
        assert!(configure("?ssl_mode=DISABLED&ssl_ca=a&ssl_cert=b").1.files.is_empty());
    }
}
