//! Tests of the JetStream broker with real servers.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod checkpoints;
mod conformance;
mod delete_markers;
#[path = "../../../tests/log-brokers/doubts.rs"]
mod doubts;
#[path = "../../../tests/log-brokers/first_day.rs"]
mod first_day;
mod full_window;
mod histories;
mod leaf_nodes;
mod limits;
mod log;
mod operator_decides;
mod order;
mod other_ids;
mod permissions;
mod power_cuts;
mod publisher;
mod reconnects;
mod rejections;
#[path = "../../../tests/delivery-limits/restarts.rs"]
mod restarts;
mod settings;
mod subjects;

use std::io::{BufRead, BufReader, Write};
use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{BoxError, Error, ErrorKind, Inbox, MemoryInbox, MemoryTx, Message, PendingMessage, PendingState};
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_nats::async_nats::jetstream::consumer::{AckPolicy, PullConsumer};
use inbox_nats::async_nats::jetstream::{self, Context, stream};
use inbox_nats::async_nats::{self, HeaderMap};
use inbox_test_servers::Nats;
use inbox_test_support::Wait;
use tracing::Level;

const WAIT: Wait = Wait::seconds(120).every_millis(50);
const LOG_LEVELS: &[(&str, Level)] = &[("inbox_nats", Level::DEBUG), ("inbox_consumer", Level::WARN)];

type Store = MemoryInbox<Vec<String>>;

/// A NATS server with the stream `ORDERS`.
struct Server {
    nats: Nats,
    context: Context,
}

impl Server {
    async fn start() -> Self {
        Self::on(Nats::start()).await
    }

    async fn on(nats: Nats) -> Self {
        let context = jetstream::new(async_nats::connect(nats.url()).await.unwrap());
        let config = stream::Config {
            name: "ORDERS".into(),
            subjects: vec!["orders.>".into()],
            ..stream::Config::default()
        };
        context.create_stream(config).await.unwrap();
        Self { nats, context }
    }

    async fn publish(&self, headers: &[(&str, &str)], payload: &str) {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, *value);
        }
        let sent = self
            .context
            .publish_with_headers("orders.a", map, payload.to_owned().into());
        sent.await.unwrap().await.unwrap();
    }

    async fn publish_orders(&self, orders: std::ops::Range<u32>) {
        for order in orders {
            self.publish(&[("Nats-Msg-Id", &format!("order-{order}"))], &order.to_string())
                .await;
        }
    }

    async fn consumer(&self, config: Config) -> PullConsumer {
        let config = Config {
            durable_name: Some("billing".into()),
            ..config
        };
        let stream = self.context.get_stream("ORDERS").await.unwrap();
        stream.get_or_create_consumer("billing", config).await.unwrap()
    }

    /// Returns the numbers of deliveries and of unacknowledged messages.
    async fn deliveries(&self) -> (u64, u64) {
        let consumer: PullConsumer = self
            .context
            .get_consumer_from_stream("billing", "ORDERS")
            .await
            .unwrap();
        let info = consumer.cached_info();
        (
            info.delivered.consumer_sequence,
            info.num_pending + info.num_ack_pending as u64,
        )
    }

    /// Waits until all messages are acknowledged.
    async fn drained(context: Context) {
        loop {
            let consumer: Result<PullConsumer, _> = context.get_consumer_from_stream("billing", "ORDERS").await;
            if consumer.is_ok_and(|consumer| {
                let info = consumer.cached_info();
                info.num_pending == 0 && info.num_ack_pending == 0
            }) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

fn inbox() -> Inbox<Store> {
    Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap()
}

async fn write(tx: &mut MemoryTx<Vec<String>>, message: &Message) -> Result<(), Error> {
    let payload = String::from_utf8_lossy(&message.payload).into_owned();
    tx.apply(move |payloads| payloads.push(payload));
    Ok(())
}

/// Checks that each of these orders has one effect.
fn assert_orders(inbox: &Inbox<Store>, orders: std::ops::Range<u32>) {
    let mut payloads = inbox.store().state(Clone::clone);
    payloads.sort_by_key(|payload| payload.parse::<u32>().unwrap());
    assert_eq!(payloads, orders.map(|order| order.to_string()).collect::<Vec<_>>());
}

#[tokio::test]
async fn each_message_is_processed_once_and_acknowledged() {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish_orders(0..300).await;
    for expected in [300, 0] {
        let consumer = JetStream::new(server.consumer(Config::default()).await).unwrap();
        let consumer = Consumer::new(consumer, inbox.clone()).batch(50);
        let counts = consumer
            .until(Server::drained(server.context.clone()))
            .run(write)
            .await
            .unwrap();
        assert_eq!(counts.processed, expected);
    }
    assert_orders(&inbox, 0..300);
    assert_eq!(server.deliveries().await, (300, 0));
}

#[tokio::test]
async fn messages_without_a_usable_id_become_dead_letters() {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish(&[("NATS-MSG-ID", "order-0")], "0").await;
    server.publish(&[], "1").await;
    server.publish(&[("Nats-Msg-Id", "")], "2").await;
    server.publish(&[("Nats-Msg-Id", "a"), ("nats-msg-id", "b")], "3").await;
    let consumer = JetStream::new(server.consumer(Config::default()).await).unwrap();
    let consumer = Consumer::new(consumer, inbox.clone()).until(Server::drained(server.context.clone()));
    consumer.run(write).await.unwrap();
    assert_orders(&inbox, 0..1);
    let dead = inbox.list_pending(PendingState::Dead, None, 10).await.unwrap();
    let origins: Vec<&str> = dead.iter().map(|dead| dead.message.origin.as_str()).collect();
    assert_eq!(origins, ["ORDERS/2", "ORDERS/3", "ORDERS/4"], "{dead:?}");
    for PendingMessage { message, .. } in dead {
        assert_eq!(message.original_id, message.id.to_string());
    }
}

#[tokio::test]
async fn message_of_a_slow_handler_is_not_redelivered() {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish_orders(0..3).await;
    let config = Config {
        ack_wait: Duration::from_millis(300),
        ..Config::default()
    };
    let consumer = JetStream::new(server.consumer(config).await).unwrap();
    let consumer = Consumer::new(consumer, inbox.clone()).until(Server::drained(server.context.clone()));
    let handler = async |tx: &mut MemoryTx<Vec<String>>, message: &Message| {
        tokio::time::sleep(Duration::from_millis(700)).await;
        write(tx, message).await
    };
    consumer.run(handler).await.unwrap();
    assert_orders(&inbox, 0..3);
    assert_eq!(server.deliveries().await.0, 3);
}

#[tokio::test]
async fn failing_messages_do_not_block_others() {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish_orders(0..1_105).await;
    let consumer = JetStream::new(server.consumer(Config::default()).await).unwrap();
    let consumer = Consumer::new(consumer, inbox.clone())
        .batch(100)
        .until(Server::drained(server.context.clone()));
    let handler = async |tx: &mut MemoryTx<Vec<String>>, message: &Message| {
        let order: u32 = std::str::from_utf8(&message.payload)?.parse()?;
        if order < 1_100 {
            return Err(BoxError::from("fails"));
        }
        Ok::<_, BoxError>(write(tx, message).await?)
    };
    consumer.run(handler).await.unwrap();
    assert_orders(&inbox, 1_100..1_105);
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 1_100);
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_survives_crashes_of_the_server() {
    let (mut server, inbox) = (Server::start().await, inbox());
    server.publish_orders(0..500).await;
    let config = Config {
        ack_wait: Duration::from_secs(1),
        ..Config::default()
    };
    let consumer = JetStream::new(server.consumer(config).await).unwrap();
    let consumer = Consumer::new(consumer, inbox.clone())
        .batch(5)
        .until(Server::drained(server.context.clone()));
    let running = tokio::spawn(consumer.run(write));
    for processed in [100, 250] {
        while inbox.store().state(Vec::len) < processed {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        server.nats.kill();
        server.nats.start_again();
    }
    running.await.unwrap().unwrap();
    assert_orders(&inbox, 0..500);
}

/// async-nats closes the connection for a message with a header that is not UTF-8.
#[tokio::test]
async fn unreadable_message_does_not_block_others() {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish_orders(0..1).await;
    publish_latin_1(&server.nats);
    server.publish_orders(1..4).await;
    let config = Config {
        ack_wait: Duration::from_secs(1),
        ..Config::default()
    };
    let consumer = JetStream::new(server.consumer(config).await).unwrap();
    let done = inbox.clone();
    let consumer = Consumer::new(consumer, inbox.clone()).batch(100).until(async move {
        while done.store().state(Vec::len) < 4 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    consumer.run(write).await.unwrap();
    assert_orders(&inbox, 0..4);
}

fn publish_latin_1(nats: &Nats) {
    let mut server = std::net::TcpStream::connect(("127.0.0.1", nats.port())).unwrap();
    let headers = b"NATS/1.0\r\nNats-Msg-Id: caf\xe9\r\n\r\n";
    let mut request = b"CONNECT {\"verbose\":false,\"headers\":true}\r\n".to_vec();
    request.extend_from_slice(format!("HPUB orders.a {0} {0}\r\n", headers.len()).as_bytes());
    request.extend_from_slice(headers);
    request.extend_from_slice(b"\r\nPING\r\n");
    server.write_all(&request).unwrap();
    assert!(BufReader::new(server).lines().any(|line| line.unwrap() == "PONG"));
}

#[tokio::test]
async fn run_fails_if_the_consumer_is_deleted() {
    let server = Server::start().await;
    let consumer = JetStream::new(server.consumer(Config::default()).await).unwrap();
    let stream = server.context.get_stream("ORDERS").await.unwrap();
    stream.delete_consumer("billing").await.unwrap();
    let error = Consumer::new(consumer, inbox()).run(write).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Broker, "{error}");
    assert!(error.to_string().contains("was deleted"), "{error}");
}

#[tokio::test]
async fn settings_that_lose_messages_are_rejected() {
    let server = Server::start().await;
    let config = Config {
        ack_policy: AckPolicy::All,
        ..Config::default()
    };
    let error = JetStream::new(server.consumer(config).await).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
}
