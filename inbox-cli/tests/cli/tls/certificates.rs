//! Servers with TLS: a private CA, an unknown CA, the wrong host name, and client certificates.

use inbox::mysql::sqlx::{Connection, MySqlConnection, raw_sql};
use inbox::redis::RedisInbox;
use inbox_test_servers::{Certificates, MongoDb, MySql, Postgres, RedisWithTls};

use super::{MYSQL_URLS, POSTGRES_URLS, Verifies, assert_connected, assert_refused, run, setup};
use crate::store::block_on;
use crate::urls::connect;

const REDIS_CA: &str = "ssl_ca_certs=ca.pem";
const REDIS_CLIENT: &str = "ssl_certfile=client.pem&ssl_keyfile=client.key";

/// Expects that the CLI and `connect` both succeed, or both fail with `cause`. The URL's files are in `files`.
#[track_caller]
fn assert_both(url: &str, server_url: &str, files: &Certificates, cause: Option<&str>) {
    let ran = run(&mut setup(url, server_url), files.folder());
    let mut absolute = url.replace("HOST", server_url.split_once("://").unwrap().1);
    for file in ["ca.pem", "client.pem", "client.key"] {
        absolute = absolute.replace(file, &files.path(file));
    }
    let connected = connect(&absolute);
    if let Some(cause) = cause {
        assert_refused(url, &ran, &[cause]);
        let error = connected.err().unwrap_or_else(|| panic!("{url} connected"));
        assert!(format!("{error:#}").contains(cause), "{url}: {error:#}");
    } else {
        assert_connected(url, &ran);
        connected.unwrap();
    }
}

/// `start` returns a server and its URL.
fn verifies_as_documented<S>(urls: &[(&str, Verifies)], start: impl Fn(&Certificates) -> (S, String)) {
    let (valid, misnamed) = (Certificates::new(), Certificates::for_another_host());
    let ((_server, host), (_impostor, wrong_host)) = (start(&valid), start(&misnamed));
    for &(url, verifies) in urls {
        assert_both(url, &host, &valid, None);
        let wrong_ca = (verifies != Verifies::Nothing).then_some("invalid peer certificate");
        assert_both(url, &host, &misnamed, wrong_ca);
        let wrong_name = (verifies == Verifies::HostName).then_some("not valid for name");
        assert_both(url, &wrong_host, &misnamed, wrong_name);
    }
}

#[test]
fn postgres_is_verified_against_the_ca_in_the_url() {
    verifies_as_documented(&POSTGRES_URLS, |certificates| {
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
    for mode in ["prefer", "require", "verify-full"] {
        let url = format!("postgres://HOST?sslmode={mode}&sslrootcert=system");
        assert_connected(&url, &with_system_ca(&url, &certificates));
        assert_refused(&url, &with_system_ca(&url, &unrelated), &["invalid peer certificate"]);
    }
}

#[test]
fn postgres_is_verified_against_the_ca_in_the_environment() {
    let (certificates, unrelated) = (Certificates::new(), Certificates::new());
    let server = Postgres::start_with_tls(&certificates);
    let url = "postgres://HOST?sslmode=require";
    let with_ca = |ca: String| run(setup(url, &server.url()).env("PGSSLROOTCERT", ca), ".");
    assert_connected(url, &with_ca(certificates.path("ca.pem")));
    assert_connected(
        url,
        &with_ca(std::fs::read_to_string(certificates.path("ca.pem")).unwrap()),
    );
    assert_refused(url, &with_ca(unrelated.path("ca.pem")), &["invalid peer certificate"]);
    with_ca(certificates.path("missing.pem")).fails(2, "`PGSSLROOTCERT`");
}

#[test]
fn mysql_is_verified_against_the_ca_in_the_url() {
    verifies_as_documented(&MYSQL_URLS, |certificates| {
        let server = MySql::start_with_tls(certificates);
        let url = server.url();
        (server, url)
    });
}

#[test]
fn mysql_gets_the_client_certificate() {
    let certificates = Certificates::new();
    let server = MySql::start_with_tls(&certificates);
    block_on(async {
        let mut root = MySqlConnection::connect(&server.url()).await.unwrap();
        let sql = "CREATE USER billing@'127.0.0.1' REQUIRE X509; GRANT ALL ON *.* TO billing@'127.0.0.1'";
        raw_sql(sql).execute(&mut root).await.unwrap();
    });
    let host = server.url().replace("root@", "billing@");
    let url = "mysql://HOST?ssl-ca=ca.pem";
    assert_both(url, &host, &certificates, Some("Access denied"));
    let url = format!("{url}&ssl-cert=client.pem&ssl-key=client.key");
    assert_both(&url, &host, &certificates, None);
}

#[test]
fn redis_is_verified_against_the_ca_in_the_url() {
    let url = format!("rediss://HOST?{REDIS_CA}&{REDIS_CLIENT}&ssl_cert_reqs=required");
    verifies_as_documented(&[(&url, Verifies::HostName)], |certificates| {
        let server = RedisWithTls::single(certificates);
        let url = server.url().to_owned();
        (server, url)
    });
}

#[test]
fn mongodb_is_verified_against_the_ca_in_the_url() {
    let (certificates, unrelated) = (Certificates::new(), Certificates::new());
    // The replica set is initiated without TLS.
    let server = MongoDb::start_with(&format!(
        "--tlsMode allowTLS --tlsCertificateKeyFile {} --tlsCAFile {} --tlsAllowConnectionsWithoutCertificates",
        certificates.path("both.pem"),
        certificates.path("ca.pem")
    ));
    let (url, host) = ("mongodb://HOST?tlsCAFile=ca.pem", server.url("shop"));
    assert_both(url, &host, &certificates, None);
    assert_both(url, &host, &unrelated, Some("invalid peer certificate"));
    let insecure = format!("{url}&tlsAllowInvalidCertificates=true");
    run(&mut setup(&insecure, &host), unrelated.folder()).fails(2, "`tlsAllowInvalidCertificates`");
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
        assert_connected(&url, &run(&mut setup(&url, redis.url()), certificates.folder()));
        for primary in redis.primaries() {
            assert_ne!(primary.run("KEYS {tls.*"), "");
        }
    }
}
