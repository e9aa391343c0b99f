//! TLS with certificates on both ends.

use std::fs;

use inbox_core::ErrorKind;
use inbox_rabbitmq::lapin::tcp::{OwnedIdentity, OwnedTLSConfig};
use inbox_rabbitmq::{Endpoint, Queue};

use crate::server::{SERVER, TLS_PORT};
use crate::support::{Orders, assert_says, publish};

fn config() -> OwnedTLSConfig {
    let read = |name| fs::read_to_string(SERVER.folder().join(name)).unwrap();
    OwnedTLSConfig {
        identity: Some(OwnedIdentity::PKCS8 {
            pem: read("node.pem").into(),
            key: read("node.key").into(),
        }),
        cert_chain: Some(read("ca.pem")),
    }
}

#[tokio::test]
async fn messages_flow_only_if_both_ends_trust_each_other() {
    let mut orders = Orders::new(Queue::classic).await;
    let endpoint = |config| {
        Endpoint::new(&format!("amqps://127.0.0.1:{}/", *TLS_PORT))
            .unwrap()
            .tls(config)
    };
    orders.endpoint = endpoint(config());
    publish(&orders.publisher(), &[orders.message(7)])
        .await
        .remove(0)
        .unwrap();
    assert_eq!(orders.rest().await, [7]);

    let unknown_server = endpoint(OwnedTLSConfig {
        cert_chain: None,
        ..config()
    });
    assert_says(&orders.queue.declare(&unknown_server).await.unwrap_err(), "certificate");
    let unknown_client = endpoint(OwnedTLSConfig {
        identity: None,
        ..config()
    });
    assert!(orders.queue.declare(&unknown_client).await.is_err());
}

#[tokio::test]
async fn certificates_with_a_plain_url_are_refused() {
    let orders = Orders::new(Queue::classic).await;
    let error = orders.queue.declare(&orders.endpoint.tls(config())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert_says(&error, "amqps://");
}
