//! TLS parameters in the store URL, in our spelling and in those of other tools.

mod certificates;
mod plaintext;
mod unsupported_certificates;

use std::path::Path;
use std::process::Command;

use crate::store::{Ran, inbox};

/// Each URL requires TLS. `HOST` stands for the server and the database.
const POSTGRES_URLS: [(&str, Verifies); 6] = [
    ("postgresql+asyncpg://HOST?ssl=require", Verifies::Nothing),
    ("postgres://HOST?ssl=true", Verifies::NothingAndWarns),
    (
        "postgres://HOST?sslmode=require&sslrootcert=ca.pem",
        Verifies::NothingAndWarns,
    ),
    (
        "postgresql+asyncpg://HOST?ssl=verify-full&sslrootcert=ca.pem",
        Verifies::HostName,
    ),
    (
        "postgres://HOST?sslmode=verify-ca&sslrootcert=ca.pem",
        Verifies::CaAndWarns,
    ),
    ("jdbc:postgresql://HOST?ssl=true&sslrootcert=ca.pem", Verifies::HostName),
];

const MYSQL_URLS: [(&str, Verifies); 10] = [
    ("mysql+mysqldb://HOST?ssl_mode=REQUIRED", Verifies::Nothing),
    ("jdbc:mysql://HOST?useSSL=true&requireSSL=true", Verifies::Nothing),
    (
        r#"mysql://HOST?ssl={"rejectUnauthorized":true}&ssl-ca=ca.pem"#,
        Verifies::CaAndWarns,
    ),
    ("mysql+mysqldb://HOST?ssl_ca=ca.pem", Verifies::CaAndWarns),
    (
        "jdbc:mysql://HOST?sslMode=VERIFY_IDENTITY&ssl-ca=ca.pem",
        Verifies::HostName,
    ),
    (
        "jdbc:mariadb://HOST?sslMode=verify-full&serverSslCert=ca.pem",
        Verifies::HostName,
    ),
    (
        "mysql+mysqldb://HOST?ssl_mode=VERIFY_IDENTITY&ssl_ca=ca.pem",
        Verifies::HostName,
    ),
    ("mysql+pymysql://HOST?ssl_ca=ca.pem", Verifies::HostName),
    (
        "mysql+pymysql://HOST?ssl_ca=ca.pem&ssl_verify_identity=true",
        Verifies::HostName,
    ),
    ("mysql://HOST?sslaccept=strict&ssl-ca=ca.pem", Verifies::HostName),
];

#[derive(Clone, Copy, PartialEq)]
enum Verifies {
    Nothing,
    NothingAndWarns,
    CaAndWarns,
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

/// Expects a failure whose last line has all these texts. Warnings may precede it.
#[track_caller]
fn assert_refused(url: &str, ran: &Ran, texts: &[&str]) {
    let error = ran.stderr.lines().last().unwrap_or_default();
    assert_eq!(ran.code, Some(1), "{url}: {ran:?}");
    assert!(texts.iter().all(|text| error.contains(text)), "{url}: {ran:?}");
}

#[track_caller]
fn assert_connected(url: &str, ran: &Ran, warns: bool) {
    assert_eq!(
        (ran.code, &*ran.stdout),
        (Some(0), "The inbox is ready.\n"),
        "{url}: {ran:?}"
    );
    if warns {
        assert!(ran.stderr.starts_with("inbox: warning: "), "{url}: {ran:?}");
    } else {
        assert_eq!(ran.stderr, "", "{url}");
    }
}
