//! Only a connection that is silent itself is replaced.

use std::sync::atomic::Ordering;

use inbox_consumer::Broker;
use inbox_test_servers::{Fault, Proxy};

use super::*;

#[tokio::test]
async fn request_that_is_lost_with_its_connection_does_not_end_the_next_one() {
    let server = Server::start().await;
    server.consumer(Config::default()).await;
    server.publish_orders(0..1).await;
    let proxy = Proxy::before("127.0.0.1", server.nats.port());
    let client = async_nats::connect(format!("nats://127.0.0.1:{}", proxy.port()));
    let context = jetstream::new(client.await.unwrap());
    let statistics = context.client().statistics();
    let connects = || statistics.connects.load(Ordering::Relaxed);
    let broker = JetStream::new(context.get_consumer_from_stream("billing", "ORDERS").await.unwrap()).unwrap();
    // The broker learns its client from a message.
    while broker.fetch(1).await.unwrap().is_empty() {}
    // After a fetch, pings send no request for a moment.
    let failed_ping = async || {
        while broker.ping().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await
        }
    };

    proxy.disturb(Fault::LoseAnswer);
    failed_ping().await;
    broker.ping().await.unwrap();
    assert_eq!(
        connects(),
        2,
        "the client has only replaced the connection that it lost"
    );

    proxy.disturb(Fault::Silence);
    failed_ping().await;
    broker.ping().await.unwrap();
    assert_eq!(connects(), 3, "the silent connection is replaced");
}
