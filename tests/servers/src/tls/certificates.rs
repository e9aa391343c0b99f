//! A private CA, and the certificates that it has signed.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::postgres::run;
use crate::programs::find;

/// A folder with `ca.pem`, `server.pem`, `server.key`, `client.pem` and `client.key`. `both.pem` has the server's key
/// and certificate.
#[derive(Debug)]
pub struct Certificates(TempDir);

impl Certificates {
    /// Creates a new CA, with a server certificate for 127.0.0.1.
    ///
    /// # Panics
    ///
    /// Panics if OpenSSL is not installed.
    #[allow(clippy::new_without_default, reason = "each call creates a different CA")]
    pub fn new() -> Self {
        Self::for_server("IP:127.0.0.1")
    }

    /// Like [`new`](Self::new), but the server certificate is not valid for 127.0.0.1.
    pub fn for_another_host() -> Self {
        Self::for_server("DNS:another.invalid")
    }

    fn for_server(name: &str) -> Self {
        const SIGNED: &str = "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE";
        let new = Self(tempfile::tempdir().unwrap_or_else(|error| panic!("temporary folder: {error}")));
        new.create("ca", "");
        new.create("server", &format!("{SIGNED} -addext subjectAltName={name}"));
        new.create("client", SIGNED);
        new.share().unwrap_or_else(|error| panic!("{new:?}: {error}"));
        new
    }

    fn create(&self, name: &str, options: &str) {
        let arguments =
            format!("req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.pem {options}");
        let mut openssl = Command::new(find("openssl", "openssl"));
        run(openssl.args(arguments.split_whitespace()).current_dir(self.folder()));
    }

    /// Writes `both.pem`, and makes the server's files readable, because the server may run as another user.
    fn share(&self) -> std::io::Result<()> {
        let both = [fs::read(self.path("server.key"))?, fs::read(self.path("server.pem"))?];
        fs::write(self.path("both.pem"), both.concat())?;
        for file in ["", "ca.pem", "server.pem", "server.key", "both.pem"] {
            fs::set_permissions(self.path(file), Permissions::from_mode(0o755))?;
        }
        Ok(())
    }

    /// Returns the folder that contains the files.
    pub fn folder(&self) -> &Path {
        self.0.path()
    }

    /// Returns the absolute path of a file.
    pub fn path(&self, file: &str) -> String {
        self.folder().join(file).display().to_string()
    }
}
