//! Recognizes server certificates that rustls rejects, although OpenSSL-based clients such as psql accept them.

use std::error::Error;
use std::io;
use std::sync::Arc;

use rustls::CertificateError;

/// Why rustls cannot use a server's certificate.
#[derive(Clone, Copy)]
pub(super) enum CertificateProblem {
    /// The certificate is X.509 v1. rustls cannot parse it, so the handshake fails even without verification.
    Version1,
    /// The host name is only in the common name (CN), which rustls never reads.
    NoSubjectAltName,
    /// The certificate has `CA:TRUE`, which is the default of `openssl req -x509`.
    IsCa,
}

impl CertificateProblem {
    /// Searches a driver's error and its causes.
    pub(super) fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        let mut causes = std::iter::successors(Some(error), |error| cause(*error));
        let rustls::Error::InvalidCertificate(error) = causes.find_map(|error| error.downcast_ref())? else {
            return None;
        };
        match error {
            CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
                Some(Self::NoSubjectAltName)
            }
            CertificateError::Other(other) => match other.0.downcast_ref()? {
                webpki::Error::UnsupportedCertVersion => Some(Self::Version1),
                webpki::Error::CaUsedAsEndEntity => Some(Self::IsCa),
                _ => None,
            },
            _ => None,
        }
    }
}

/// Like `Error::source`, but also returns the error inside an `io::Error` or the Redis driver's `Arc`. Their `source`
/// methods skip that error.
fn cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        Some(error.get_ref()?)
    } else if let Some(error) = error.downcast_ref::<Arc<dyn Error + Send + Sync>>() {
        Some(&**error)
    } else {
        error.source()
    }
}
