//! Translates TLS parameters in database URLs that were written for other clients, such as JDBC's `requireSSL=true`.
//! Our drivers would silently ignore these parameters.
//!
//! The rules are:
//!
//! - We never enforce stricter TLS than the client that defines the parameter does.
//! - We never weaken what our driver would do without the parameter.
//! - If the URL also has our driver's own parameter, such as `sslmode`, that parameter wins.
//! - We warn about every parameter that we do not fully honor.

mod advice;
mod certificate;
mod mode;
mod mysql;
mod postgres;
mod redis;

use std::error::Error;

pub(super) use self::advice::Driver;
use self::certificate::CertificateProblem;
pub(super) use self::mysql::configure_mysql;
pub(super) use self::postgres::configure_postgres;
pub(super) use self::redis::translate_redis;
use super::parameters::Parameter;

/// How a URL's TLS parameters were applied, and advice to show if the connection fails.
#[derive(Default)]
pub(crate) struct TlsReport {
    /// A warning that the connection is less secure than a parameter asks for.
    pub(super) shortfall: Option<String>,
    /// The certificate and key files that sqlx reads. An I/O error from sqlx does not name the file, so we keep this
    /// list to find out which file is unreadable.
    files: Vec<Parameter>,
    /// The driver that performs the handshake. `None` if the connection never uses TLS.
    driver: Option<Driver>,
    /// Advice to show the user if sqlx cannot use the client certificate. `None` if the URL names no client
    /// certificate.
    certificate_remedy: Option<String>,
}

impl TlsReport {
    /// Returns general advice for a failed handshake, or `None` if the connection never uses TLS.
    pub(super) fn remedy(&self) -> Option<&'static str> {
        self.driver.map(Driver::handshake_advice)
    }

    /// Like [`remedy`](Self::remedy), but gives specific advice if `error` is about an unsupported server certificate.
    pub(super) fn handshake_remedy(&self, error: &(dyn Error + 'static)) -> Option<String> {
        let driver = self.driver?;
        Some(match CertificateProblem::find(error) {
            Some(problem) => driver.certificate_advice(problem),
            None => driver.handshake_advice().into(),
        })
    }

    /// Returns advice for the user if a connection error from sqlx looks like a TLS problem.
    pub(super) fn remedy_for(&self, error: &sqlx::Error) -> Option<String> {
        match error {
            // The client certificate's key is missing or malformed.
            sqlx::Error::Configuration(_) => self.certificate_remedy.clone().or(self.remedy().map(Into::into)),
            // sqlx uses this variant both for a server without TLS and for a client certificate that rustls rejects.
            sqlx::Error::Tls(_) => Some(match &self.certificate_remedy {
                Some(certificate_remedy) => format!("{certificate_remedy}; also {}", self.remedy()?),
                None => self.remedy()?.into(),
            }),
            // This is how rustls reports a failed handshake.
            sqlx::Error::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => self.handshake_remedy(error),
            sqlx::Error::Io(error) => {
                let fails_alike =
                    |file: &&Parameter| std::fs::read(&file.value).is_err_and(|other| other.kind() == error.kind());
                let file = self.files.iter().find(fails_alike)?;
                Some(format!("check the TLS file {}", file.file_name()))
            }
            _ => None,
        }
    }
}

/// Returns advice for a client certificate that could not be used. The advice mentions X.509 v3, because rustls reports
/// a v1 client certificate as an "invalid peer certificate", which sounds like a problem with the server.
fn client_certificate_remedy(certificate: &Parameter) -> String {
    let file = certificate.file_name();
    format!("check that the client certificate {file} is X.509 v3, and that the URL also names its unencrypted key")
}

#[cfg(test)]
mod tests {
    use sqlx::mysql::MySqlConnectOptions;
    use sqlx::postgres::{PgConnectOptions, PgSslMode};

    use super::*;
    use crate::store::parameters::Parameters;

    fn mysql(query: &str) -> TlsReport {
        configure_mysql(MySqlConnectOptions::new(), &mut Parameters::new(query), "mysql").1
    }

    fn postgres(query: &str) -> TlsReport {
        let options = PgConnectOptions::new().host("db").ssl_mode(PgSslMode::Prefer);
        configure_postgres(options, &mut Parameters::new(query), false).1
    }

    #[test]
    fn inline_pem_is_never_quoted() {
        assert_file_is_not_quoted("-----BEGIN PRIVATE KEY-----s3cret");
    }

    #[test]
    fn password_after_a_semicolon_is_never_quoted() {
        assert_file_is_not_quoted("missing.pem;password=s3cret");
    }

    fn assert_file_is_not_quoted(file: &str) {
        let errors = [
            sqlx::Error::Io(std::fs::read(file).unwrap_err()),
            sqlx::Error::Configuration("no key".into()),
            sqlx::Error::Tls("rejected".into()),
        ];
        for name in ["ssl-key", "ssl-cert", "ssl-ca"] {
            for report in [mysql, postgres].map(|configure| configure(&format!("{name}={file}"))) {
                let remedies = errors.each_ref().map(|error| report.remedy_for(error).unwrap());
                assert!(remedies[0].contains(&format!("`{name}`")), "{remedies:?}");
                assert!(!remedies.concat().contains("s3cret"), "{remedies:?}");
            }
        }
    }

    #[test]
    fn tls_error_names_the_client_certificate_if_there_is_one() {
        let remedy = |report: TlsReport| report.remedy_for(&sqlx::Error::Tls("rejected".into())).unwrap();
        for report in [
            mysql("ssl_cert=old.pem&ssl_key=a"),
            mysql("sslcert=old.pem&sslkey=a"),
            postgres("sslcert=old.pem&sslkey=a"),
        ] {
            let remedy = remedy(report);
            assert!(remedy.contains("client certificate old.pem is X.509 v3"), "{remedy}");
            assert!(remedy.contains("the server offers TLS"), "{remedy}");
        }
        assert!(!remedy(mysql("ssl_ca=a")).contains("X.509"));
    }

    #[test]
    fn only_mysql_sslcert_without_a_key_suggests_ssl_ca() {
        for (report, is_ca) in [
            (mysql("sslaccept=strict&sslcert=a"), true),
            (mysql("sslcert=a&sslkey=b"), false),
            (mysql("ssl-cert=a"), false),
            (postgres("sslcert=a"), false),
        ] {
            let remedy = report.remedy_for(&sqlx::Error::Configuration("no key".into())).unwrap();
            assert_eq!(remedy.contains("rename `sslcert` to `ssl-ca`"), is_ca, "{remedy}");
        }
    }
}
