//! TLS parameters in the store URL.

mod certificates;
mod plaintext;
mod unsupported_certificates;

use std::path::Path;
use std::process::Command;

use crate::store::{Ran, inbox};

/// Each URL requires TLS. `HOST` stands for the server and the database.
const POSTGRES_URLS: [(&str, Verifies); 6] = [
    ("postgres://HOST?sslmode=require", Verifies::Nothing),
    ("postgres://HOST?sslmode=verify-ca&sslrootcert=ca.pem", Verifies::Ca),
    ("postgres://HOST?sslrootcert=ca.pem", Verifies::HostName),
    ("postgres://HOST?sslmode=allow&sslrootcert=ca.pem", Verifies::HostName),
    ("postgres://HOST?sslmode=require&sslrootcert=ca.pem", Verifies::HostName),
    (
        "postgres://HOST?sslmode=verify-full&sslrootcert=ca.pem",
        Verifies::HostName,
    ),
];

const MYSQL_URLS: [(&str, Verifies); 5] = [
    ("mysql://HOST?ssl-mode=REQUIRED", Verifies::Nothing),
    ("mysql://HOST?ssl-mode=verify_ca&ssl-ca=ca.pem", Verifies::Ca),
    ("mysql://HOST?ssl-ca=ca.pem", Verifies::HostName),
    ("mysql://HOST?ssl-mode=required&ssl-ca=ca.pem", Verifies::HostName),
    (
        "mysql://HOST?ssl-mode=verify_identity&ssl-ca=ca.pem",
        Verifies::HostName,
    ),
];

#[derive(Clone, Copy, PartialEq)]
enum Verifies {
    Nothing,
    Ca,
    HostName,
}

/// Returns `inbox setup` for a URL in which `HOST` stands for what follows the scheme in `server_url`.
fn setup(url: &str, server_url: &str) -> Command {
    let (_, host) = server_url.split_once("://").unwrap();
    // Redis Cluster needs a hash tag in the prefix.
    let table = if url.starts_with("redis") { "{tls}" } else { "tls" };
    let mut command = inbox(["setup", "--table", table, "--store", &url.replace("HOST", host)]);
    for variable in ["PGSSLMODE", "PGSSLROOTCERT", "PGSSLCERT", "PGSSLKEY"] {
        command.env_remove(variable);
    }
    command
}

/// Runs the command in the folder with the certificates, if any.
fn run(command: &mut Command, folder: impl AsRef<Path>) -> Ran {
    Ran::new(command.current_dir(folder).output().unwrap())
}

/// Expects a failure whose last line has all these texts.
#[track_caller]
fn assert_refused(url: &str, ran: &Ran, texts: &[&str]) {
    let error = ran.stderr.lines().last().unwrap_or_default();
    assert_eq!(ran.code, Some(1), "{url}: {ran:?}");
    assert!(texts.iter().all(|text| error.contains(text)), "{url}: {ran:?}");
}

#[track_caller]
fn assert_connected(url: &str, ran: &Ran) {
    assert_eq!(
        (ran.code, &*ran.stdout),
        (Some(0), "The inbox is ready.\n"),
        "{url}: {ran:?}"
    );
    assert_eq!(ran.stderr, "", "{url}");
}
