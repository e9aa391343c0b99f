//! Only a connection that is silent itself is replaced.

use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_consumer::Broker;
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_nats::async_nats::{self, jetstream};
use inbox_test_servers::{Fault, Proxy};

use crate::{Server, WAIT};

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

    proxy.disturb(Fault::Silence);
    let ping = open_ping(&broker).await;
    context.client().flush().await.unwrap();
    proxy.cut();
    ping.await.unwrap_err();
    broker.ping().await.unwrap();
    assert_eq!(
        connects(),
        2,
        "the client has only replaced the connection that it lost"
    );

    proxy.disturb(Fault::Silence);
    open_ping(&broker).await.await.unwrap_err();
    WAIT.until("the replacement of the silent connection", || connects() == 3)
        .await;
}

/// Returns a ping that waits for the server. Just after a fetch, pings send no request.
async fn open_ping(broker: &JetStream) -> BoxFuture<'_, inbox_core::Result<()>> {
    WAIT.until("a ping that sends a request", || broker.ping().now_or_never().is_none())
        .await;
    let mut ping = broker.ping();
    assert!((&mut ping).now_or_never().is_none());
    ping
}
