//! A private authority, and a certificate that it has signed for 127.0.0.1.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// A folder with `ca.pem`, `server.pem` and `server.key`. `both.pem` has the last two.
pub(crate) struct Certificates(TempDir);

impl Certificates {
    pub(crate) fn new() -> Self {
        let new = Self(tempfile::tempdir().unwrap());
        new.create("ca", "");
        new.create(
            "server",
            "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
        );
        let both = ["server.key", "server.pem"].map(|file| fs::read(new.path(file)).unwrap());
        fs::write(new.path("both.pem"), both.concat()).unwrap();
        // The server may run as another user.
        for file in ["", "ca.pem", "server.pem", "server.key", "both.pem"] {
            fs::set_permissions(new.path(file), Permissions::from_mode(0o755)).unwrap();
        }
        new
    }

    fn create(&self, name: &str, options: &str) {
        let arguments =
            format!("req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.pem {options}");
        let mut openssl = Command::new("openssl");
        openssl.args(arguments.split_whitespace()).current_dir(self.folder());
        let output = openssl.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    pub(crate) fn folder(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn path(&self, file: &str) -> String {
        self.folder().join(file).display().to_string()
    }
}
