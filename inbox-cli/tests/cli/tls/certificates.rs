//! Servers with TLS: a private CA, an unknown CA, the wrong host name, and client certificates.

use inbox::mysql::sqlx::{Connection, MySqlConnection, raw_sql};
use inbox::redis::RedisInbox;
use inbox_test_servers::{Certificates, MySql, Postgres, RedisWithTls};

use super::{MYSQL_URLS, POSTGRES_URLS, Verifies, assert_connected, assert_refused, run, setup};
use crate::store::block_on;

const REDIS_CA: &str = "ssl_ca_certs=ca.pem";
const REDIS_CLIENT: &str = "ssl_certfile=client.pem&ssl_keyfile=client.key";

/// `start` returns a server and its URL. `remedy` is our parameter for a private CA.
fn verifies_as_documented<S>(urls: &[(&str, Verifies)], remedy: &str, start: impl Fn(&Certificates) -> (S, String)) {
    let (valid, misnamed) = (Certificates::new(), Certificates::for_another_host());
    let ((_server, host), (_impostor, wrong_host)) = (start(&valid), start(&misnamed));
    let empty = tempfile::tempdir().unwrap();
    for &(url, verifies) in urls {
        let warns = matches!(verifies, Verifies::NothingAndWarns | Verifies::CaAndWarns);
        assert_connected(url, &run(&mut setup(url, &host), valid.folder()), warns);

        let unknown_ca = run(&mut setup(url, &host), misnamed.folder());
        if matches!(verifies, Verifies::CaAndWarns | Verifies::HostName) {
            assert_refused(url, &unknown_ca, &["invalid peer certificate", remedy]);
            assert_refused(
                url,
                &run(&mut setup(url, &host), &empty),
                &["check the TLS file ca.pem"],
            );
        } else {
            assert_connected(url, &unknown_ca, warns);
        }

        let wrong_name = run(&mut setup(url, &wrong_host), misnamed.folder());
        if verifies == Verifies::HostName {
            assert_refused(url, &wrong_name, &["not valid for name", remedy]);
        } else {
            assert_connected(url, &wrong_name, warns);
        }
    }
}

#[test]
fn postgres_urls_verify_what_their_tools_verify() {
    verifies_as_documented(&POSTGRES_URLS, "`sslrootcert=FILE`", |certificates| {
        let server = Postgres::start_with_tls(certificates);
        let url = server.url();
        (server, url)
    });
}

#[test]
fn sslrootcert_system_selects_the_system_cas() {
    let (certificates, unrelated) = (Certificates::new(), Certificates::new());
    let server = Postgres::start_with_tls(&certificates);
    let with_system_ca = |url: &str, ca: &Certificates| {
        let mut command = setup(url, &server.url());
        command
            .env("SSL_CERT_FILE", ca.path("ca.pem"))
            .env_remove("SSL_CERT_DIR");
        // The URL must override this variable.
        run(command.env("PGSSLROOTCERT", certificates.path("ca.pem")), ".")
    };
    for (mode, warns) in [("verify-full", false), ("verify-ca", true)] {
        let url = format!("postgres://HOST?sslmode={mode}&sslrootcert=system");
        assert_connected(&url, &with_system_ca(&url, &certificates), warns);
        assert_refused(&url, &with_system_ca(&url, &unrelated), &["invalid peer certificate"]);
    }
    for url in [
        "postgres://HOST?sslrootcert=system",
        "postgres://HOST?sslmode=require&sslrootcert=system",
    ] {
        assert_connected(url, &with_system_ca(url, &unrelated), true);
    }
}

#[test]
fn mysql_urls_verify_what_their_tools_verify() {
    verifies_as_documented(&MYSQL_URLS, "`ssl-ca=FILE`", |certificates| {
        let server = MySql::start_with_tls(certificates);
        let url = server.url();
        (server, url)
    });
}

#[test]
fn mysql_gets_the_client_certificate_of_a_sqlalchemy_url() {
    let certificates = Certificates::new();
    let server = MySql::start_with_tls(&certificates);
    block_on(async {
        let mut root = MySqlConnection::connect(&server.url()).await.unwrap();
        let sql = "CREATE USER billing@'127.0.0.1' REQUIRE X509; GRANT ALL ON *.* TO billing@'127.0.0.1'";
        raw_sql(sql).execute(&mut root).await.unwrap();
    });
    let host = server.url().replace("root@", "billing@");
    let url = "mysql+pymysql://HOST?ssl_ca=ca.pem";
    assert_refused(
        url,
        &run(&mut setup(url, &host), certificates.folder()),
        &["Access denied"],
    );
    let url = format!("{url}&ssl_cert=client.pem&ssl_key=client.key");
    assert_connected(&url, &run(&mut setup(&url, &host), certificates.folder()), false);
}

#[test]
fn redis_with_the_ssl_flag_verifies_the_ca_and_the_host_name() {
    let (valid, misnamed) = (Certificates::new(), Certificates::for_another_host());
    let (server, impostor) = (RedisWithTls::single(&valid), RedisWithTls::single(&misnamed));
    let url = format!("redis://HOST?ssl=true&{REDIS_CA}&{REDIS_CLIENT}");
    assert_connected(&url, &run(&mut setup(&url, server.url()), valid.folder()), false);
    for (server, cause) in [(server, "invalid peer certificate"), (impostor, "not valid for name")] {
        let ran = run(&mut setup(&url, server.url()), misnamed.folder());
        assert_refused(&url, &ran, &[cause, "`ssl_ca_certs=FILE`"]);
    }
}

#[test]
fn redis_gets_the_client_certificate_in_each_topology() {
    let certificates = Certificates::new();
    for start in [RedisWithTls::single, RedisWithTls::sentinel, RedisWithTls::cluster] {
        let redis = start(&certificates);
        let anonymous = format!("{}?{REDIS_CA}", redis.url());
        let ran = run(&mut setup(&anonymous, redis.url()), certificates.folder());
        assert_refused(&anonymous, &ran, &["`ssl_certfile=FILE&ssl_keyfile=FILE`"]);

        // The CLI finds the shards that an application has created.
        let url = format!("{anonymous}&{REDIS_CLIENT}");
        let servers = url
            .replace('=', &format!("={}", certificates.path("")))
            .parse()
            .unwrap();
        block_on(RedisInbox::builder().prefix("{tls}").connect_shards(&servers, 4)).unwrap();
        assert_connected(&url, &run(&mut setup(&url, redis.url()), certificates.folder()), false);
        for primary in redis.primaries() {
            assert_ne!(primary.run("KEYS {tls.*"), "");
        }
    }
}
