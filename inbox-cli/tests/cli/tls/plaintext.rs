//! Servers without TLS. They are private, because a shared server from the environment may offer TLS.

use inbox_test_servers::{MySql, Postgres, Redis};

use super::{MYSQL_URLS, POSTGRES_URLS, Verifies, assert_connected, assert_refused, run, setup};

fn refuses_each(urls: &[(&str, Verifies)], host: &str, advice: &str) {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("ca.pem"), "").unwrap();
    for (url, _) in urls {
        let ran = run(&mut setup(url, host), &folder);
        assert_refused(url, &ran, &["server does not support TLS", advice]);
    }
}

#[test]
fn postgres_is_refused_only_if_the_url_requires_tls() {
    let server = Postgres::start();
    refuses_each(&POSTGRES_URLS, &server.url(), "`sslrootcert=FILE`");
    // A CA in the environment is not meant for a connection that does not require TLS.
    let socket = format!("postgres://HOST?host={}", server.socket_folder().display());
    for url in ["postgres://HOST", "postgres://HOST?sslmode=disable", &socket] {
        assert_connected(url, &run(setup(url, &server.url()).env("PGSSLROOTCERT", "ca.pem"), "."));
    }
}

#[test]
fn mysql_is_refused_if_the_url_requires_tls() {
    let server = MySql::start_with("loose-skip-ssl");
    refuses_each(&MYSQL_URLS, &server.url(), "`ssl-ca=FILE`");
}

#[test]
fn redis_is_refused_if_the_url_requires_tls() {
    let server = Redis::start(&Redis::DURABLE);
    // Redis may wait for the end of what it takes for a command.
    let url = "rediss://HOST";
    let ran = run(setup(url, &server.url()).arg("--timeout=1s"), ".");
    assert_refused(url, &ran, &["check that this port offers TLS"]);
    assert_eq!(server.run("DBSIZE"), "0");
}
