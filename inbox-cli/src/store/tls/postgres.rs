//! The TLS parameters of asyncpg, pgJDBC, node-postgres and libpq.

use sqlx::postgres::{PgConnectOptions, PgSslMode};

use super::mode::{Demand, Mode, shortfall};
use super::{Driver, TlsReport, client_certificate_remedy};
use crate::store::parameters::{Parameters, flag, fold};

/// Applies the TLS parameters that sqlx does not understand to `options`. sqlx has already filled `options` from the
/// URL and the environment. Removes the TLS parameters that are applied from `parameters`.
pub(crate) fn configure_postgres(
    mut options: PgConnectOptions,
    parameters: &mut Parameters,
    is_jdbc: bool,
) -> (PgConnectOptions, TlsReport) {
    let has_own_mode = parameters.take_own(&["sslmode", "ssl-mode"]).is_some();
    let ca = parameters.take_own(&["sslrootcert", "ssl-root-cert", "ssl-ca"]);
    let certificate = parameters.take_own(&["sslcert", "ssl-cert"]);
    let key = parameters.take_own(&["sslkey", "ssl-key"]);

    // Ignore the `ssl` parameter on a Unix socket, as other PostgreSQL clients do. The server rejects TLS there.
    let is_socket = options.get_socket().is_some() || options.get_host().starts_with('/');
    let demand = take_ssl(parameters, is_jdbc).filter(|_| !is_socket);
    let mut actual = from_driver(options.get_ssl_mode());
    let mode = demand.as_ref().map(|demand| demand.mode).filter(|_| !has_own_mode);
    if let Some(mode) = mode.filter(|mode| *mode > actual) {
        options = options.ssl_mode(to_driver(mode));
        actual = mode;
    }

    let mut demands = Vec::from_iter(demand);
    let is_off = is_socket || actual == Mode::Off || mode == Some(Mode::Off);
    let ca_file = match ca {
        // For libpq, this value is not a file. It selects the system's CAs, and requires `verify-full`.
        Some(ca) if ca.name == "sslrootcert" && ca.value == "system" => {
            // sqlx always trusts the system's CAs, but cannot unset the file. Replace it with an empty list.
            options = options.ssl_root_cert_from_pem(Vec::new());
            demands.extend((!is_socket).then(|| Demand::of_ca_file(&ca)));
            None
        }
        file => file,
    };
    demands.extend(ca_file.iter().filter(|_| !is_off).map(Demand::of_ca_file));
    let report = TlsReport {
        shortfall: shortfall(&demands, actual, Driver::Postgres),
        certificate_remedy: certificate.as_ref().map(client_certificate_remedy),
        files: [certificate, key, ca_file].into_iter().flatten().collect(),
        driver: (actual > Mode::Off).then_some(Driver::Postgres),
    };
    (options, report)
}

fn take_ssl(parameters: &mut Parameters, is_jdbc: bool) -> Option<Demand> {
    let (ssl, mode) = parameters.take("ssl", |value| match &*fold(value) {
        // asyncpg accepts libpq's `sslmode` values in `ssl`, and node-postgres adds `no-verify`. We treat `allow` as
        // off, because sqlx never uses TLS in that mode.
        "disable" | "allow" => Some(Mode::Off),
        "prefer" => Some(Mode::Prefer),
        "require" | "noverify" => Some(Mode::Require),
        "verifyca" => Some(Mode::VerifyCa),
        "verifyfull" => Some(Mode::VerifyFull),
        // For pgJDBC, `ssl` without a value means `ssl=true`.
        "" if is_jdbc => Some(Mode::VerifyFull),
        _ => flag(value).map(|is_on| if is_on { Mode::VerifyFull } else { Mode::Off }),
    })?;
    if is_jdbc && mode == Mode::VerifyFull {
        let is_lenient = |class: &str| (class == "org.postgresql.ssl.NonValidatingFactory").then_some(());
        if parameters.take("sslfactory", is_lenient).is_some() {
            return Some(Demand::new(&ssl, Mode::Require));
        }
    }
    // Clients disagree about `ssl=true`: node-postgres verifies the server, but libpq only encrypts. We only require
    // encryption, and warn if the server is not verified.
    if !is_jdbc && ssl.value == "true" {
        return Some(Demand::new(&ssl, Mode::Require).expecting(Mode::VerifyFull));
    }
    Some(Demand::new(&ssl, mode))
}

const fn from_driver(mode: PgSslMode) -> Mode {
    match mode {
        PgSslMode::Disable | PgSslMode::Allow => Mode::Off,
        PgSslMode::Prefer => Mode::Prefer,
        PgSslMode::Require => Mode::Require,
        PgSslMode::VerifyCa => Mode::VerifyCa,
        PgSslMode::VerifyFull => Mode::VerifyFull,
    }
}

const fn to_driver(mode: Mode) -> PgSslMode {
    match mode {
        Mode::Off => PgSslMode::Disable,
        Mode::Prefer => PgSslMode::Prefer,
        Mode::Require => PgSslMode::Require,
        Mode::VerifyCa => PgSslMode::VerifyCa,
        Mode::VerifyFull => PgSslMode::VerifyFull,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ignored::{self, Target};

    #[test]
    fn parameters_set_the_mode_or_cause_a_warning() {
        use Mode::{Off, Prefer, Require, VerifyCa, VerifyFull};
        // `before` is the mode that sqlx itself parsed from the URL or `PGSSLMODE`. `after` is the expected mode once
        // we have translated the other parameters.
        for (url, before, after, warns_about) in [
            ("?statement-cache-capacity=1", Prefer, Prefer, None),
            ("?ssl=false", Prefer, Prefer, None),
            ("?ssl=disable&sslrootcert=a", Prefer, Prefer, None),
            ("?sslmode=disable&sslrootcert=a", Off, Off, None),
            ("?ssl=require", Prefer, Require, None),
            ("?ssl=require", Off, Require, None),
            ("?ssl=require", VerifyFull, VerifyFull, None),
            ("?ssl=false", Require, Require, None),
            ("?ssl=no-verify", Prefer, Require, None),
            ("?ssl=verify-ca", Prefer, VerifyCa, None),
            ("?ssl=verify-ca&sslrootcert=a", Prefer, VerifyCa, Some("sslrootcert")),
            ("?ssl=verify-full&sslrootcert=a", Prefer, VerifyFull, None),
            ("?ssl=1", Prefer, VerifyFull, None),
            ("?ssl=true", Prefer, Require, Some("ssl")),
            ("?ssl=true", VerifyFull, VerifyFull, None),
            ("jdbc?ssl=true", Prefer, VerifyFull, None),
            ("jdbc?ssl", Prefer, VerifyFull, None),
            (
                "jdbc?ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory",
                Prefer,
                Require,
                None,
            ),
            ("jdbc?ssl=true&sslfactory=Own", Prefer, VerifyFull, Some("sslfactory")),
            ("jdbc?ssl=true&sslmode=require", Require, Require, Some("ssl")),
            ("?sslmode=disable&ssl=require", Off, Off, Some("ssl")),
            ("?sslmode=require&sslrootcert=a", Require, Require, Some("sslrootcert")),
            ("?sslrootcert=a", Prefer, Prefer, Some("sslrootcert")),
            (
                "?sslmode=verify-ca&sslrootcert=a",
                VerifyCa,
                VerifyCa,
                Some("sslrootcert"),
            ),
            ("?sslmode=verify-ca", VerifyCa, VerifyCa, None),
            ("?sslrootcert=system", VerifyFull, VerifyFull, None),
            ("?sslrootcert=system", VerifyCa, VerifyCa, Some("sslrootcert")),
            ("?sslrootcert=system", Prefer, Prefer, Some("sslrootcert")),
            ("?sslrootcert=system", Off, Off, Some("sslrootcert")),
            ("?sslmode=require&sslaccept=strict", Require, Require, Some("sslaccept")),
            ("?sslMode=require", Prefer, Prefer, Some("sslMode")),
            ("?ssl=always", Prefer, Prefer, Some("ssl")),
            ("?ssl=require&ssl=false", Prefer, Prefer, Some("ssl")),
        ] {
            let (tool, query) = url.split_once('?').unwrap();
            let options = PgConnectOptions::new().host("db").ssl_mode(to_driver(before));
            let mut parameters = Parameters::new(query);
            let (options, report) = configure_postgres(options, &mut parameters, tool == "jdbc");
            let ignored = ignored::warnings(parameters, Target::Postgres);
            assert_eq!(from_driver(options.get_ssl_mode()), after, "{url}");
            let names: Vec<_> = report
                .shortfall
                .iter()
                .chain(&ignored)
                .filter_map(|text| text.split('`').nth(1))
                .collect();
            assert_eq!(names, warns_about.as_slice(), "{url}");
        }
    }

    #[test]
    fn unix_socket_needs_no_tls() {
        let options = PgConnectOptions::new().socket("/run/db").ssl_mode(PgSslMode::Prefer);
        let mut parameters = Parameters::new("ssl=require");
        let (options, report) = configure_postgres(options, &mut parameters, false);
        assert_eq!(from_driver(options.get_ssl_mode()), Mode::Prefer);
        assert_eq!(report.shortfall, None);
        assert_eq!(parameters.into_ignored().count(), 0);
    }
}
