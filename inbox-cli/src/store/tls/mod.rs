//! Advice for a connection that fails because of TLS.

mod advice;
mod certificate;

use std::error::Error;
use std::io;

pub(crate) use self::advice::Driver;
use self::certificate::CertificateProblem;

impl Driver {
    /// Returns advice for a failed handshake, which is specific if `error` is about an unsupported server certificate.
    pub(super) fn handshake_remedy(self, error: &(dyn Error + 'static)) -> String {
        match CertificateProblem::find(error) {
            Some(problem) => self.certificate_advice(problem),
            None => self.handshake_advice().into(),
        }
    }

    /// Returns advice if a connection error from sqlx looks like a TLS problem.
    pub(super) fn remedy_for(self, error: &sqlx::Error) -> Option<String> {
        match error {
            // The server lacks TLS, or rustls rejects the client certificate or its key.
            sqlx::Error::Tls(_) | sqlx::Error::Configuration(_) => Some(self.handshake_advice().into()),
            // This is how rustls reports a failed handshake.
            sqlx::Error::Io(error) if error.kind() == io::ErrorKind::InvalidData => Some(self.handshake_remedy(error)),
            _ => None,
        }
    }
}
