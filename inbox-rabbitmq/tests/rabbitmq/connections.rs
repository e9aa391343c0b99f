//! Connections that fail, and servers that end them.

use std::net::TcpListener;

use inbox_consumer::{Broker, Publisher};
use inbox_core::ErrorKind;
use inbox_rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher};
use inbox_test_servers as servers;

use crate::server::SERVER;
use crate::support::{KINDS, Orders, WAIT, ack, assert_says, endpoint, fetch, numbers, publish, retry};

#[tokio::test]
async fn wrong_password_is_denied_and_never_shown() {
    let endpoint = Endpoint::new(&SERVER.url().replace(":guest", ":secret")).unwrap();
    let error = retry(async || Queue::classic("billing").declare(&endpoint).await)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
    let invalid = Endpoint::new("amqp://guest:secret@127.0.0.1:port").unwrap_err();
    assert!(!format!("{endpoint:?} {error:?} {invalid:?}").contains("secret"));
}

#[tokio::test]
async fn next_node_is_used_if_one_fails() {
    let orders = Orders::new(Queue::classic).await;
    let broken = TcpListener::bind("127.0.0.1:0").unwrap();
    let first = endpoint(broken.local_addr().unwrap().port());
    std::thread::spawn(move || broken.incoming().for_each(drop));
    assert!(orders.queue.declare(&first).await.unwrap_err().is_retryable());
    orders.queue.declare(&first.or(&SERVER.url()).unwrap()).await.unwrap();
}

#[tokio::test]
async fn next_node_is_used_if_one_connects_and_then_sends_only_heartbeats() {
    const CHANNEL_IS_OPEN: [u8; 16] = [1, 0, 1, 0, 0, 0, 8, 0, 20, 0, 11, 0, 0, 0, 0, 0xCE];
    const HEARTBEAT: [u8; 8] = [8, 0, 0, 0, 0, 0, 0, 0xCE];
    let orders = Orders::new(Queue::classic).await;
    // Not clones, which would learn from each other.
    let nodes = || endpoint(orders.proxy.port()).or(&SERVER.url()).unwrap();
    let broker = RabbitMq::connect(nodes(), orders.queue.clone()).await.unwrap();
    let (publisher, messages) = (RabbitMqPublisher::new(nodes()), [orders.message(0)]);
    orders
        .proxy
        .replace_in_answers(CHANNEL_IS_OPEN.into(), HEARTBEAT.repeat(2));
    let (started, results, fetched) = tokio::join!(
        retry(async || RabbitMq::connect(nodes(), orders.queue.clone()).await),
        publish(&publisher, &messages),
        fetch(&broker, 1),
    );
    started.unwrap();
    assert!(matches!(results[..], [Ok(())]));
    assert_eq!(numbers(&fetched), [0]);
}

#[tokio::test]
async fn heartbeats_end_a_silent_connection() {
    let orders = Orders::new(Queue::classic).await;
    orders.send_numbers(0..1).await;
    let endpoint = Endpoint::new(&format!(
        "{}?heartbeat=1",
        servers::RabbitMq::url_at(orders.proxy.port())
    ))
    .unwrap();
    let broker = retry(async || RabbitMq::connect(endpoint.clone(), orders.queue.clone()).await)
        .await
        .unwrap();
    fetch(&broker, 1).await;
    orders.proxy.silence(true);
    assert!(WAIT.find(async || broker.fetch(1).await.err()).await.is_retryable());
    orders.proxy.silence(false);
    assert_eq!(numbers(&fetch(&broker, 1).await), [0]);
}

async fn standby_takes_over_from_a_consumer_that_fetches_no_more(orders: Orders) {
    orders.send_numbers(0..1).await;
    let brokers = [orders.broker().await, orders.broker().await];
    for broker in &brokers {
        broker.keep_order();
        assert_eq!(numbers(&fetch(broker, 1).await), [0]);
    }
}

/// One test for both, because it needs a server of its own.
#[tokio::test(flavor = "multi_thread")]
async fn messages_return_after_the_consumer_timeout_and_after_a_crash_of_the_server() {
    let mut server = servers::RabbitMq::start_with("consumer_timeout = 1000");
    let mut clients = Vec::new();
    for kind in KINDS {
        standby_takes_over_from_a_consumer_that_fetches_no_more(Orders::on(&server, kind).await).await;
        let orders = Orders::on(&server, kind).await;
        let (broker, publisher) = (orders.broker().await, orders.publisher());
        publish(&publisher, &[orders.message(0)]).await.remove(0).unwrap();
        let overdue = fetch(&broker, 1).await.remove(0);
        let error = WAIT.find(async || broker.fetch(1).await.err()).await;
        assert!(error.is_retryable());
        assert_says(&error, "timed out");
        assert!(ack(&broker, &overdue).await.is_err());
        assert_eq!(numbers(&fetch(&broker, 1).await), [0]);
        clients.push((orders, broker, publisher));
    }

    server.kill();
    for (orders, _, publisher) in &clients {
        let error = publisher.publish(&[&orders.message(1)]).await.remove(0).unwrap_err();
        assert!(error.is_retryable(), "{error:#}");
    }
    server.start_again();
    for (orders, broker, publisher) in &clients {
        assert_eq!(numbers(&fetch(broker, 1).await), [0]);
        publish(publisher, &[orders.message(1)]).await.remove(0).unwrap();
        WAIT.find(async || (numbers(&fetch(broker, 1).await) == [1]).then_some(()))
            .await;
    }
}
