//! Server certificates that psql accepts but rustls rejects. Each test follows the advice in the error message.

use std::fs;
use std::process::Command;

use inbox_test_servers::{Certificates, MySql, Postgres, RedisWithTls, Stop};

use super::{assert_connected, run, setup};

/// A kind of unsupported certificate.
struct Kind {
    /// A shell command that writes `new.crt` for the key `server.key`.
    create: &'static str,
    /// The file that a client would trust.
    ca: &'static str,
    /// How the error describes the certificate.
    cause: &'static str,
    /// The strongest modes that connect to PostgreSQL and to MySQL.
    workarounds: [&'static str; 2],
}

const VERSION_1: Kind = Kind {
    // OpenSSL 3.2 and later need `-x509v1`, which earlier versions reject. Those create v1 if there are no extensions.
    create: "openssl req -x509 -x509v1 -config /dev/null -key server.key -subj /CN=127.0.0.1 -out new.crt || \
             openssl req -new -key server.key -subj /CN=127.0.0.1 | openssl x509 -req -signkey server.key -out new.crt",
    ca: "new.crt",
    cause: "is X.509 v1",
    workarounds: ["sslmode=disable", "ssl-mode=disabled"],
};

const NO_SUBJECT_ALT_NAME: Kind = Kind {
    create: "openssl req -x509 -key server.key -subj /CN=127.0.0.1 -CA ca.pem -CAkey ca.key \
             -addext basicConstraints=CA:FALSE -out new.crt",
    ca: "ca.pem",
    cause: "has no subjectAltName",
    workarounds: ["sslmode=verify-ca", "ssl-mode=verify_ca"],
};

const OWN_CA: Kind = Kind {
    create: "openssl req -x509 -key server.key -subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1 -out new.crt",
    ca: "new.crt",
    cause: "is marked as a CA",
    workarounds: ["sslmode=require", "ssl-mode=required"],
};

/// Runs a shell command that writes `new.crt`, and makes that the certificate of servers that start afterward.
fn install(certificates: &Certificates, command: &str) {
    let mut shell = Command::new("sh");
    let ran = run(shell.args(["-c", command]), certificates.folder());
    assert_eq!(ran.code, Some(0), "{command}: {ran:?}");
    let both = ["server.key", "new.crt"].map(|file| fs::read(certificates.path(file)).unwrap());
    fs::write(certificates.path("both.pem"), both.concat()).unwrap();
}

/// Returns the error message for `url`, which must name the cause.
fn advice(kind: &Kind, url: &str, server_url: &str, certificates: &Certificates) -> String {
    let ran = run(&mut setup(url, server_url), certificates.folder());
    assert_eq!(ran.code, Some(1), "{url}: {ran:?}");
    assert!(ran.stderr.contains(kind.cause), "{url}: {ran:?}");
    ran.stderr
}

/// Runs the `openssl` command from the advice, with the changes that the advice describes.
fn replace_certificate(kind: &Kind, advice: &str, certificates: &Certificates) {
    let command = advice.lines().find(|line| line.starts_with("  openssl ")).unwrap();
    let mut command = command.replace("HOST", "127.0.0.1").replace("DNS:", "IP:");
    if kind.ca == "ca.pem" {
        assert!(advice.contains("`-CA ca.crt -CAkey ca.key`"), "{advice}");
        command += " -CA ca.pem -CAkey ca.key";
    }
    install(certificates, &command);
}

/// `url` ends with the parameter that names the CA. `start` returns a server and its URL.
fn follow_sql_advice<S>(kind: &Kind, url: &str, workaround: &str, start: impl Fn(&Certificates) -> (S, String)) {
    let certificates = Certificates::new();
    install(&certificates, kind.create);
    let (_server, host) = start(&certificates);
    let url = format!("{url}={}", kind.ca);
    let advice = advice(kind, &url, &host, &certificates);

    assert!(advice.contains(&format!("you can set `{workaround}`")), "{advice}");
    let (address, query) = url.split_once('?').unwrap();
    let weaker = if advice.contains("Also remove the") {
        format!("{address}?{workaround}")
    } else {
        format!("{address}?{workaround}&{}", query.split_once('&').unwrap().1)
    };
    assert_connected(&weaker, &run(&mut setup(&weaker, &host), certificates.folder()));

    replace_certificate(kind, &advice, &certificates);
    let (_server, host) = start(&certificates);
    assert_connected(&url, &run(&mut setup(&url, &host), certificates.folder()));
}

/// Starts a server that accepts both TLS and plaintext, as a stock Citus cluster does.
fn start_postgres(certificates: &Certificates) -> (Postgres, String) {
    let mut server = Postgres::start_with_tls(certificates);
    server.stop(Stop::Fast);
    let rules = server.socket_folder().join("data/pg_hba.conf");
    fs::write(rules, "host all all 127.0.0.1/32 trust\n").unwrap();
    server.start_again();
    let url = server.url();
    (server, url)
}

fn start_mysql(certificates: &Certificates) -> (MySql, String) {
    let server = MySql::start_with_tls(certificates);
    let url = server.url();
    (server, url)
}

fn follow_redis_advice(kind: &Kind) {
    let certificates = Certificates::new();
    install(&certificates, kind.create);
    let server = RedisWithTls::single(&certificates);
    let url = format!(
        "rediss://HOST?ssl_ca_certs={}&ssl_certfile=client.pem&ssl_keyfile=client.key",
        kind.ca
    );
    let advice = advice(kind, &url, server.url(), &certificates);

    assert!(advice.contains("use `redis://` with a plaintext port"), "{advice}");
    let plaintext = server.primaries()[0].url();
    assert_connected(&plaintext, &run(&mut setup("redis://HOST", &plaintext), "."));

    replace_certificate(kind, &advice, &certificates);
    let server = RedisWithTls::single(&certificates);
    assert_connected(&url, &run(&mut setup(&url, server.url()), certificates.folder()));
}

fn follow_advice(kind: &Kind) {
    let [postgres, mysql] = kind.workarounds;
    follow_sql_advice(
        kind,
        "postgres://HOST?sslmode=verify-full&sslrootcert",
        postgres,
        start_postgres,
    );
    follow_sql_advice(kind, "mysql://HOST?ssl-mode=verify_identity&ssl-ca", mysql, start_mysql);
    follow_redis_advice(kind);
}

#[test]
fn advice_for_a_version_1_certificate_connects() {
    follow_advice(&VERSION_1);
}

#[test]
fn advice_for_a_certificate_without_subject_alt_name_connects() {
    follow_advice(&NO_SUBJECT_ALT_NAME);
}

#[test]
fn advice_for_a_certificate_that_is_its_own_ca_connects() {
    follow_advice(&OWN_CA);
}

#[test]
fn version_1_certificate_never_causes_a_fallback_to_plaintext() {
    let certificates = Certificates::new();
    install(&certificates, VERSION_1.create);
    let (_server, host) = start_postgres(&certificates);
    for url in ["postgres://HOST", "postgres://HOST?sslmode=require"] {
        let advice = advice(&VERSION_1, url, &host, &certificates);
        assert!(advice.contains("`sslmode=disable`"), "{advice}");
    }
}
