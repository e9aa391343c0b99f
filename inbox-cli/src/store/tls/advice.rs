//! The advice in TLS errors, in each driver's URL syntax.

use super::certificate::CertificateProblem;

/// Creates a self-signed certificate that rustls accepts. It reuses the server's key, and writes to a new file so that
/// the current certificate is kept.
const OPENSSL_COMMAND: &str = "openssl req -x509 -key server.key -out new.crt -days 365 -subj /CN=HOST \
                               -addext subjectAltName=DNS:HOST -addext basicConstraints=CA:FALSE";

/// A driver whose TLS settings come from the store URL.
#[derive(Clone, Copy)]
pub(crate) enum Driver {
    Postgres,
    MySql,
    Redis,
}

impl Driver {
    /// Returns advice for a handshake that failed for a reason other than a [`CertificateProblem`].
    pub(crate) const fn handshake_advice(self) -> &'static str {
        match self {
            Self::Postgres => {
                "check that the server offers TLS with a certificate for this host name; add `sslrootcert=FILE` for a \
                 private CA or `sslcert=FILE&sslkey=FILE` for an X.509 v3 client certificate with an unencrypted key; \
                 `sslmode=verify-ca` skips the host name check"
            }
            Self::MySql => {
                "check that the server offers TLS with a certificate for this host name; add `ssl-ca=FILE` for a \
                 private CA or `ssl-cert=FILE&ssl-key=FILE` for an X.509 v3 client certificate with an unencrypted \
                 key; `ssl-mode=verify_ca` skips the host name check"
            }
            Self::Redis => {
                "check that this port offers TLS with a certificate for this host name; add `ssl_ca_certs=FILE` for a \
                 private CA or `ssl_certfile=FILE&ssl_keyfile=FILE` for a client certificate"
            }
        }
    }

    /// Explains the problem, how to replace the certificate, and how to connect in the meantime.
    pub(super) fn certificate_advice(self, problem: CertificateProblem) -> String {
        let cause = match problem {
            CertificateProblem::Version1 => "is X.509 v1, which the CLI cannot use even without verification",
            CertificateProblem::NoSubjectAltName => "has no subjectAltName, and the CLI does not check the common name",
            CertificateProblem::IsCa => "is marked as a CA (CA:TRUE), which the CLI does not accept from a server",
        };
        let ca_parameter = match self {
            Self::Postgres => "sslrootcert",
            Self::MySql => "ssl-ca",
            Self::Redis => "ssl_ca_certs",
        };
        let workaround = self.workaround(problem);
        format!(
            "the server's certificate {cause}.\n\
             To fix this, create a new certificate with OpenSSL 3, and install it on the server:\n  \
             {OPENSSL_COMMAND}\n\
             Replace HOST with the host in the URL, and DNS: with IP: if that is an IP address. If you have a CA, add \
             `-CA ca.crt -CAkey ca.key`. Otherwise, clients that verify the server must trust the new certificate, as \
             with `{ca_parameter}=new.crt`.\n\
             {workaround}"
        )
    }

    /// Returns the URL change that connects despite the problem, and gives up the least security.
    fn workaround(self, problem: CertificateProblem) -> String {
        let [verify_ca, require, disable] = match self {
            Self::Postgres => ["sslmode=verify-ca", "sslmode=require", "sslmode=disable"],
            Self::MySql => ["ssl-mode=verify_ca", "ssl-mode=required", "ssl-mode=disabled"],
            Self::Redis => {
                return "The CLI cannot skip verification on Redis. Until then, you can only use `redis://` with a \
                        plaintext port and no TLS parameters. That connection is not encrypted."
                    .into();
            }
        };
        let (setting, cost) = match problem {
            CertificateProblem::Version1 => (
                disable,
                "Also remove the TLS files. The connection is then not encrypted, so the server must allow plaintext",
            ),
            CertificateProblem::NoSubjectAltName => (
                verify_ca,
                "The CLI then skips the host name check, and accepts any certificate from your CA or a system CA",
            ),
            CertificateProblem::IsCa => (
                require,
                "Also remove the CA file. The connection is then encrypted, but the server is not verified",
            ),
        };
        format!("Until then, you can set `{setting}` in the URL. {cost}.")
    }
}
