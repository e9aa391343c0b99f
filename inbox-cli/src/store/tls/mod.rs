//! Translates the TLS parameters of other tools' URLs, which our drivers would silently ignore.
//!
//! A translation is never stricter than the tool that documents the parameter, never weakens what the driver would do
//! anyway, and yields to the driver's own parameters. Whatever is not honored in full gets a warning.

mod mode;
mod mysql;
mod parameters;
mod postgres;
mod redis;

pub(super) use self::mysql::configure_mysql;
pub(super) use self::postgres::configure_postgres;
pub(super) use self::redis::translate_redis;
use crate::text::echo;

/// What the user needs to know about the TLS settings of a URL.
#[derive(Default)]
pub(crate) struct TlsReport {
    /// These name parameters, but never their values, which may be secrets.
    pub(super) warnings: Vec<String>,
    /// The certificate and key files that sqlx reads. Its errors do not name them.
    files: Vec<String>,
    /// What to do if the handshake fails. `None` if the connection never uses TLS.
    remedy: Option<&'static str>,
}

impl TlsReport {
    pub(super) const fn remedy(&self) -> Option<&'static str> {
        self.remedy
    }

    /// Returns the remedy for an error of sqlx while connecting, if TLS has caused it.
    pub(super) fn remedy_for(&self, error: &sqlx::Error) -> Option<String> {
        match error {
            sqlx::Error::Tls(_) | sqlx::Error::Configuration(_) => self.remedy.map(Into::into),
            // This is how rustls reports a failed handshake.
            sqlx::Error::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => self.remedy.map(Into::into),
            sqlx::Error::Io(error) => {
                let fails_alike = |file: &&String| std::fs::read(file).is_err_and(|other| other.kind() == error.kind());
                let file = self.files.iter().find(fails_alike)?;
                Some(format!("check the TLS file {}", echo(file)))
            }
            _ => None,
        }
    }
}
