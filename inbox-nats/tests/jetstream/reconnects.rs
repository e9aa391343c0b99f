//! Only a connection that is silent itself, or whose server is cut off from its cluster, is replaced.

use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_consumer::{Broker, Publisher};
use inbox_core::NewMessage;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_nats::async_nats::{self, jetstream};
use inbox_nats::{JetStream, JetStreamPublisher};
use inbox_test_servers::{Fault, Nats, Proxy};
use serde_json::{Value, json};

use crate::checkpoints::without_context;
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

/// A second server replaces the majority, and a proxy the client's list of servers.
#[tokio::test]
async fn consumer_and_publisher_leave_a_server_of_the_minority() {
    let majority = Server::with_durable(json!({})).await;
    let [minority, others @ ..] = Nats::cluster();
    drop(others);
    let proxy = Proxy::before("127.0.0.1", majority.nats.port());
    let connect = async || {
        let options = async_nats::ConnectOptions::new().ignore_discovered_servers();
        jetstream::new(
            options
                .connect(format!("nats://127.0.0.1:{}", proxy.port()))
                .await
                .unwrap(),
        )
    };
    let contexts = [connect().await, connect().await];
    let broker = without_context(&contexts[0]).await.context(contexts[0].clone());
    let publisher = JetStreamPublisher::new(contexts[1].clone());

    proxy.redirect(minority.port());
    proxy.cut();
    for context in &contexts {
        let is_cut_off = async || {
            let answer: Result<Value, _> = context.request("STREAM.NAMES", &json!({})).await;
            answer.is_ok_and(|answer| answer["error"]["err_code"] == 10_008)
        };
        WAIT.eventually("the loss of the leader", is_cut_off).await;
    }
    proxy.redirect(majority.nats.port());

    let event = NewMessage::new("order-17", "").unwrap().subject("orders.a");
    let is_published = async || publisher.publish(&[&event.message]).await[0].is_ok();
    WAIT.eventually("the confirmation", is_published).await;
    let refusal = broker.fetch(1).await.unwrap_err();
    assert!(refusal.to_string().contains("10008"), "{refusal}");
    let is_fetched = async || broker.fetch(1).await.is_ok_and(|all| all.len() == 1);
    WAIT.eventually("the delivery", is_fetched).await;
}

/// Returns a ping that waits for the server. Just after a fetch, pings send no request.
async fn open_ping(broker: &JetStream) -> BoxFuture<'_, inbox_core::Result<()>> {
    WAIT.until("a ping that sends a request", || broker.ping().now_or_never().is_none())
        .await;
    let mut ping = broker.ping();
    assert!((&mut ping).now_or_never().is_none());
    ping
}
