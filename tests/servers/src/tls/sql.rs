//! PostgreSQL and MariaDB with TLS.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use super::Certificates;
use crate::{MySql, Postgres, Stop};

impl Postgres {
    /// Starts a server that accepts only TLS connections.
    ///
    /// # Panics
    ///
    /// Panics if PostgreSQL is not installed or does not start within five minutes.
    pub fn start_with_tls(certificates: &Certificates) -> Self {
        let mut server = Self::start();
        server.stop(Stop::Fast);
        let data = server.socket_folder().join("data");
        require_tls(&data, certificates).unwrap_or_else(|error| panic!("{}: {error}", data.display()));
        server.start_again();
        server
    }
}

fn require_tls(data: &Path, certificates: &Certificates) -> std::io::Result<()> {
    // PostgreSQL looks for these file names, and rejects a key that others can read.
    for file in ["server.crt", "server.key"].map(|name| data.join(name)) {
        fs::copy(certificates.path("both.pem"), &file)?;
        fs::set_permissions(&file, Permissions::from_mode(0o600))?;
        chown(&file, Some(data.metadata()?.uid()), None)?;
    }
    fs::write(data.join("postgresql.auto.conf"), "ssl = on\n")?;
    fs::write(data.join("pg_hba.conf"), "hostssl all all 127.0.0.1/32 trust\n")
}

impl MySql {
    /// Starts a server that offers TLS, and can verify client certificates.
    ///
    /// # Panics
    ///
    /// Panics if MariaDB is not installed or does not start within five minutes.
    pub fn start_with_tls(certificates: &Certificates) -> Self {
        let (both, ca) = (certificates.path("both.pem"), certificates.path("ca.pem"));
        Self::start_with(&format!("ssl-cert = {both}\nssl-key = {both}\nssl-ca = {ca}"))
    }
}
