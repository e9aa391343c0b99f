//! A private CA and client certificates.

use std::fs;
use std::time::Duration;

use inbox_core::{BoxError, ErrorKind, Inbox, Outcome, Pending, Result, Upkeep};
use inbox_redis::{Builder, RedisInbox, RedisTx, Servers};
use inbox_test_servers::{Certificates, RedisWithTls};
use tokio::sync::Notify;

use crate::id;

fn builder() -> Builder {
    let patient = RedisInbox::builder().timeout(Duration::from_secs(120));
    patient.prefix("{billing}:inbox")
}

/// Parses a URL in which `DIR` stands for the folder of the certificates.
fn parse(url: &str, query: &str, certificates: &Certificates) -> Result<Servers> {
    format!("{url}?{}", query.replace("DIR/", &certificates.path(""))).parse()
}

/// Uses transactions and a subscription on each of four shards.
async fn works_only_with_certificates(start: fn(&Certificates) -> RedisWithTls) {
    const CA: &str = "ssl_ca_certs=DIR/ca.pem";
    const CLIENT: &str = "ssl_certfile=DIR/client.pem&ssl_keyfile=DIR/client.key";
    let certificates = Certificates::new();
    let redis = start(&certificates);
    let servers = |query: &str| parse(redis.url(), query, &certificates).unwrap();

    let complete = servers(&format!("{CA}&{CLIENT}"));
    let shards = builder().connect_shards(&complete, 4).await.unwrap();
    shards.setup().await.unwrap();
    for store in shards.stores() {
        let inbox = Inbox::new(store.clone(), "group").unwrap();
        let handler = async |_: &mut RedisTx| Ok::<_, BoxError>(());
        assert!(matches!(
            inbox.process(id("a"), handler).await,
            Ok(Outcome::Processed(()))
        ));

        // A listener gets its first wake-up once it has subscribed.
        let subscribed = Notify::new();
        let wake = || subscribed.notify_one();
        tokio::select! {
            ended = store.listen(inbox.group(), &wake) => panic!("{ended:?}"),
            woken = tokio::time::timeout(Duration::from_secs(120), subscribed.notified()) => woken.unwrap(),
        }
    }
    for primary in redis.primaries() {
        assert_ne!(primary.run("KEYS *:group"), "");
    }
    assert_eq!(builder().find_shards(&complete).await.unwrap().stores().len(), 4);

    let unknown_ca = builder().connect_to(&servers(CLIENT)).await.unwrap_err();
    assert!(unknown_ca.to_string().contains("certificate"), "{unknown_ca}");
    let anonymous = builder().connect_to(&servers(CA)).await.unwrap_err();
    assert_eq!(anonymous.kind(), ErrorKind::Unavailable, "{anonymous}");
    // One file can have both the key and the certificate.
    let combined = servers(&format!("{CA}&ssl_certfile=DIR/both.pem"));
    builder().connect_to(&combined).await.unwrap();
}

#[tokio::test]
async fn single_server_accepts_the_client_certificate() {
    works_only_with_certificates(RedisWithTls::single).await;
}

#[tokio::test]
async fn sentinel_and_its_primary_accept_the_client_certificate() {
    works_only_with_certificates(RedisWithTls::sentinel).await;
}

#[tokio::test]
async fn all_cluster_nodes_accept_the_client_certificate() {
    works_only_with_certificates(RedisWithTls::cluster).await;
}

#[test]
fn unusable_file_is_named() {
    let certificates = Certificates::new();
    fs::create_dir(certificates.path("folder")).unwrap();
    fs::write(certificates.path("empty"), "").unwrap();
    let corrupt =
        ["CERTIFICATE", "PRIVATE KEY"].map(|label| format!("-----BEGIN {label}-----\n!\n-----END {label}-----\n"));
    fs::write(certificates.path("corrupt"), corrupt.concat()).unwrap();
    for url in [
        "rediss://:secret@a",
        "rediss+sentinel://a,b/main",
        "valkeys+cluster://a,b",
    ] {
        for query in [
            "ssl_ca_certs=",
            "ssl_keyfile=DIR/client.key&ssl_certfile=",
            "ssl_certfile=DIR/client.pem&ssl_keyfile=",
        ] {
            for file in ["missing", "folder", "empty", "corrupt"] {
                let error = parse(url, &format!("{query}DIR/{file}"), &certificates).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::InvalidInput);
                assert!(error.to_string().contains(&certificates.path(file)), "{error}");
                assert!(!format!("{error:?}").contains("secret"), "{error:?}");
            }
        }
    }
}

#[test]
fn inline_pem_is_never_quoted() {
    let certificates = Certificates::new();
    for (others, name) in [
        ("", "ssl_ca_certs"),
        ("", "ssl_certfile"),
        ("ssl_certfile=DIR/client.pem&", "ssl_keyfile"),
    ] {
        let query = format!("{others}{name}=-----BEGIN%20PRIVATE%20KEY-----%0As3cret");
        let error = parse("rediss://a", &query, &certificates).unwrap_err();
        assert!(error.to_string().contains(&format!("`{name}`")), "{error}");
        assert!(!format!("{error} {error:?}").contains("s3cret"), "{error:?}");
    }
}

#[test]
fn certificates_that_would_go_unused_are_rejected() {
    for (url, remedy) in [
        ("redis://a?ssl_ca_certs=ca.pem", "`rediss`"),
        ("redis+cluster://a?ssl_certfile=client.pem", "`rediss`"),
        ("rediss://a?ssl_keyfile=client.key", "needs `ssl_certfile`"),
    ] {
        let error = url.parse::<Servers>().unwrap_err();
        assert!(error.to_string().contains(remedy), "{url}: {error}");
    }
    // A template may leave the values empty.
    assert!("redis://a?ssl_ca_certs=&ssl_certfile=".parse::<Servers>().is_ok());
}
