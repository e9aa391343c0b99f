//! Servers without TLS. They are private, because a shared server from the environment may offer TLS.

use inbox_test_servers::{MySql, Postgres, Redis};

use super::{MYSQL_URLS, POSTGRES_URLS, assert_connected, assert_refused, run, setup};

const NO_TLS: &str = "server does not support TLS";

fn connects_silently(server_url: &str, urls: &[&str]) {
    for url in urls {
        assert_connected(url, &run(&mut setup(url, server_url), "."), false);
    }
}

/// `url` has the unknown parameter `name` with the value `s3cret`.
fn warns_without_the_value(server_url: &str, url: &str, name: &str, our_spelling: &str) {
    let ran = run(setup(url, server_url).arg("--log=-"), ".");
    assert_connected(url, &ran, true);
    assert!(
        ran.stderr.contains(&format!("`{name}` in the store URL is ignored")),
        "{ran:?}"
    );
    assert!(
        ran.stderr.contains(our_spelling) && !ran.stderr.contains("s3cret"),
        "{ran:?}"
    );
}

#[test]
fn postgres_is_refused_only_if_the_url_requires_tls() {
    let server = Postgres::start();
    let host = server.url();
    for (url, _) in POSTGRES_URLS {
        assert_refused(url, &run(&mut setup(url, &host), "."), &[NO_TLS, "`sslmode`"]);
    }
    connects_silently(
        &host,
        &[
            "postgres://HOST",
            "jdbc:postgresql://HOST?ssl=false",
            "postgresql+asyncpg://HOST?ssl=disable",
            "postgresql+asyncpg://HOST?ssl=prefer",
        ],
    );
    warns_without_the_value(
        &host,
        "postgres://HOST?sslpassword=s3cret",
        "sslpassword",
        "`sslmode=verify-full`",
    );

    let own_spelling_wins = "postgres://HOST?sslmode=disable&ssl=require";
    assert_connected(own_spelling_wins, &run(&mut setup(own_spelling_wins, &host), "."), true);
    for (variable, url) in [
        ("require", "postgres://HOST?ssl=disable"),
        ("disable", "postgres://HOST?ssl=require"),
    ] {
        assert_refused(url, &run(setup(url, &host).env("PGSSLMODE", variable), "."), &[NO_TLS]);
    }
}

#[test]
fn mysql_is_refused_only_if_the_url_requires_tls() {
    let server = MySql::start_with("loose-skip-ssl");
    let host = server.url();
    for (url, _) in MYSQL_URLS {
        assert_refused(url, &run(&mut setup(url, &host), "."), &[NO_TLS, "`ssl-mode`"]);
    }
    connects_silently(
        &host,
        &[
            "mysql://HOST",
            "jdbc:mysql://HOST?useSSL=true",
            "jdbc:mysql://HOST?useSSL=false&requireSSL=true",
            "jdbc:mysql://HOST?sslMode=DISABLED",
            "mysql+pymysql://HOST?ssl_disabled=true&ssl_ca=missing.pem",
        ],
    );
    warns_without_the_value(
        &host,
        "mysql://HOST?tlsVersions=s3cret",
        "tlsVersions",
        "`ssl-mode=verify_identity`",
    );
}

#[test]
fn redis_is_refused_only_if_the_url_requires_tls() {
    let server = Redis::start(&Redis::DURABLE);
    let host = server.url();
    // Redis may wait for the end of what it takes for a command.
    let url = "redis://HOST?ssl=true";
    assert_refused(
        url,
        &run(setup(url, &host).arg("--timeout=1s"), "."),
        &["check that this port offers TLS"],
    );
    assert_eq!(server.run("DBSIZE"), "0");
    connects_silently(
        &host,
        &[
            "redis://HOST",
            "redis://HOST?ssl=false",
            "redis://HOST?ssl=false&ssl_ca_certs=missing.pem",
        ],
    );
    warns_without_the_value(&host, "redis://HOST?ssl_password=s3cret", "ssl_password", "`rediss://`");
}

#[test]
fn missing_redis_certificate_is_named() {
    for parameter in ["ssl_ca_certs", "ssl_certfile"] {
        let url = format!("rediss://HOST?{parameter}=missing.pem");
        run(&mut setup(&url, "redis://127.0.0.1:1"), ".").fails(2, "could not load the TLS file missing.pem: ");
    }
}

#[test]
fn mongodb_rejects_unknown_tls_parameters() {
    let ran = run(
        &mut setup("mongodb://HOST?sslMode=s3cret", "mongodb://127.0.0.1:1/shop"),
        ".",
    );
    assert!(!ran.stderr.contains("s3cret"), "{ran:?}");
    assert_eq!(ran.code, Some(2), "{ran:?}");
}
