//! Tests of the order after lost deliveries.

use std::time::Duration;

use inbox_consumer::{Consumer, FetchLimit};
use inbox_core::Inbox;
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;

use crate::limits::next;
use crate::{Server, Store, inbox, publish_latin_1, write};

/// So long that a test would not end if lost messages were not recalled.
const HOUR: Duration = Duration::from_secs(3_600);

async fn broker(server: &Server, ack_wait: Duration) -> JetStream {
    JetStream::new(
        server
            .consumer(Config {
                ack_wait,
                ..Config::default()
            })
            .await,
    )
    .unwrap()
}

fn consumer(broker: JetStream, inbox: &Inbox<Store>, effects: usize) -> Consumer<JetStream, Store> {
    let seen = inbox.clone();
    let done = async move {
        while seen.store().state(Vec::len) < effects {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let until = async { tokio::time::timeout(Duration::from_secs(300), done).await.unwrap() };
    Consumer::new(broker, inbox.clone())
        .in_order_of(|_| "key".into())
        .until(until)
}

fn assert_in_order(inbox: &Inbox<Store>, orders: u32) {
    assert_eq!(
        inbox.store().state(Clone::clone),
        (0..orders).map(|n| n.to_string()).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn messages_of_a_crashed_process_come_first() {
    for batch in [1, 100] {
        let (server, inbox) = (Server::start().await, inbox());
        server.publish_orders(0..6).await;
        let crashed = broker(&server, HOUR).await;
        next(&crashed, FetchLimit::new(2, usize::MAX)).await;
        let counts = consumer(broker(&server, HOUR).await, &inbox, 6)
            .batch(batch)
            .run(write)
            .await
            .unwrap();
        assert_in_order(&inbox, 6);
        assert_eq!(counts.out_of_order, 0);
    }
}

#[tokio::test]
async fn delivery_that_is_lost_meanwhile_is_not_overtaken() {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish_orders(0..200).await;
    let other = broker(&server, HOUR).await;
    let counts = consumer(broker(&server, HOUR).await, &inbox, 200)
        .batch(5)
        .run(async |tx, message| {
            if [&b"10"[..], b"50", b"100"].contains(&&*message.payload) {
                next(&other, FetchLimit::new(3, usize::MAX)).await;
            }
            write(tx, message).await
        });
    assert_eq!(counts.await.unwrap().out_of_order, 0);
    assert_in_order(&inbox, 200);
}

#[tokio::test]
async fn order_survives_a_deployment_in_which_processes_overlap() {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish_orders(0..400).await;
    let old = consumer(broker(&server, HOUR).await, &inbox, 100).batch(3).run(write);
    let new = consumer(broker(&server, HOUR).await, &inbox, 400).batch(3).run(write);
    let (old, new) = tokio::try_join!(old, new).unwrap();
    assert_eq!(old.processed + new.processed, 400);
    assert_in_order(&inbox, 400);
}

#[tokio::test]
async fn message_that_never_arrives_is_reported_and_skipped() {
    let (server, inbox) = (Server::start().await, inbox());
    publish_latin_1(&server.nats);
    while server
        .context
        .get_stream("ORDERS")
        .await
        .unwrap()
        .cached_info()
        .state
        .messages
        == 0
    {}
    server.publish_orders(0..3).await;
    let counts = consumer(broker(&server, Duration::from_secs(5)).await, &inbox, 3)
        .run(write)
        .await
        .unwrap();
    assert!(counts.out_of_order > 0);
    assert_in_order(&inbox, 3);
}

/// nats-server 2.9 empties a consumer's file before it writes the new state, and can crash in between.
#[tokio::test(flavor = "multi_thread")]
async fn server_that_forgets_all_acks_repeats_no_effect() {
    let (mut server, inbox) = (Server::start().await, inbox());
    server.publish_orders(0..20).await;
    consumer(broker(&server, HOUR).await, &inbox, 20)
        .run(write)
        .await
        .unwrap();
    server.nats.kill();
    std::fs::write(
        server
            .nats
            .folder()
            .join("store/jetstream/$G/streams/ORDERS/obs/billing/o.dat"),
        "",
    )
    .unwrap();
    server.nats.start_again();

    server.context = async_nats::jetstream::new(async_nats::connect(server.nats.url()).await.unwrap());
    server.publish_orders(20..30).await;
    let counts = consumer(broker(&server, HOUR).await, &inbox, 30)
        .run(write)
        .await
        .unwrap();
    assert_eq!(counts.duplicates, 20);
    assert_in_order(&inbox, 30);
}
