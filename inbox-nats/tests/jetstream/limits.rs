//! Tests of the limits of requests.

use std::cell::Cell;
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, FetchLimit};
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;

use crate::{Server, assert_orders, inbox, write};

#[tokio::test]
async fn requests_respect_each_limit_of_the_server() {
    for config in [
        Config {
            max_batch: 50,
            ..Config::default()
        },
        Config {
            max_bytes: 1_000,
            ..Config::default()
        },
        Config {
            max_bytes: 10,
            ..Config::default()
        },
        Config {
            max_expires: Duration::from_millis(50),
            ..Config::default()
        },
        Config {
            max_ack_pending: 7,
            max_waiting: 1,
            ..Config::default()
        },
    ] {
        let (server, inbox) = (Server::start().await, inbox());
        server.publish_orders(0..120).await;
        let consumer = Consumer::new(JetStream::new(server.consumer(config).await).unwrap(), inbox.clone());
        consumer
            .batch(100)
            .until(Server::drained(server.context.clone()))
            .run(write)
            .await
            .unwrap();
        assert_orders(&inbox, 0..120);
    }
}

#[tokio::test]
async fn fetches_are_limited_in_bytes() {
    let server = Server::start().await;
    for _ in 0..30 {
        server.publish(&[], &"x".repeat(1_000_000)).await;
    }
    let broker = JetStream::new(server.consumer(Config::default()).await).unwrap();
    for (bytes, most) in [(usize::MAX, 8), (2_500_000, 2), (1, 1)] {
        assert!(next(&broker, FetchLimit::new(100, bytes)).await <= most);
    }
}

/// Newer servers send a status after a full batch, which must not end the next request.
#[tokio::test]
async fn each_request_gets_its_own_answers() {
    let server = Server::start().await;
    server.publish_orders(0..200).await;
    let broker = JetStream::new(server.consumer(Config::default()).await).unwrap();
    let mut origins = Vec::new();
    let mut limits = (1..=4).cycle();
    while origins.len() < 200 {
        let limit = limits.next().unwrap();
        let fetched = broker.fetch(limit).await.unwrap();
        assert!(fetched.len() <= limit);
        origins.extend(fetched.into_iter().map(|fetched| fetched.message.origin));
        assert_eq!(server.deliveries().await.0, origins.len() as u64);
    }
    assert_eq!(origins, (1..=200).map(|n| format!("ORDERS/{n}")).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_continue_after_a_full_window_and_a_restart() {
    let mut server = Server::start().await;
    server.publish_orders(0..200).await;
    let config = Config {
        max_ack_pending: 30,
        ack_wait: Duration::from_secs(600),
        ..Config::default()
    };
    let broker = JetStream::new(server.consumer(config).await).unwrap();
    let limit = FetchLimit::new(20, usize::MAX);
    while server.deliveries().await.0 < 30 {
        next(&broker, limit).await;
    }
    assert!(broker.fetch(20).await.unwrap().is_empty());
    server.nats.kill();
    assert!(broker.fetch(1).await.unwrap_err().is_retryable());
    server.nats.start_again();

    let stream = server.context.get_stream("ORDERS").await.unwrap();
    let mut config = server.consumer(Config::default()).await.cached_info().config.clone();
    config.max_ack_pending = 1_000;
    stream.create_consumer(config).await.unwrap();
    assert!(next(&broker, limit).await + next(&broker, limit).await > 2);
}

/// nats-server 2.9 does not answer a request that expires just when it has a message for it. A short wait makes that likely.
#[tokio::test]
async fn replicas_that_share_a_consumer_see_no_outage() {
    let server = Server::start().await;
    let config = Config {
        max_expires: Duration::from_millis(1),
        ..Config::default()
    };
    let received = Cell::new(0);
    let replica = async || {
        let broker = JetStream::new(server.consumer(config.clone()).await).unwrap();
        while received.get() < 300 {
            let fetched = broker.fetch(10).await.unwrap();
            received.set(received.get() + fetched.len());
        }
    };
    let producer = async {
        let mut pace = tokio::time::interval(Duration::from_millis(3));
        for order in 0..300 {
            pace.tick().await;
            server.publish_orders(order..order + 1).await;
        }
    };
    tokio::join!(Box::pin(replica()), Box::pin(replica()), Box::pin(producer));
    assert_eq!(received.get(), 300);
}

/// Returns the number of messages in the next fetch that has any.
pub(crate) async fn next(broker: &JetStream, limit: FetchLimit) -> usize {
    loop {
        match broker.fetch_within(limit).await {
            Ok(fetched) if fetched.is_empty() => {}
            Ok(fetched) => return fetched.len(),
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
}
