//! Fetching while `max_ack_pending` is reached.

use std::time::{Duration, Instant};

use inbox_consumer::{Broker, Committed, FetchLimit};
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_test_servers::Nats;
use inbox_test_support::Logs;
use serde_json::json;

use crate::WAIT;
use crate::limits::next;
use crate::permissions::connect;

const WARNING: &str = "code=jetstream_pull_stalled";
const PULL_SUBJECT: &str = "$JS.API.CONSUMER.MSG.NEXT.ORDERS.billing";

/// The warning's 20 s threshold, plus time for the pull requests before and after it.
const LONG_ENOUGH_TO_WARN: Duration = Duration::from_secs(30);

fn users(denied: &[&str]) -> String {
    let admin = json!({"user": "admin", "password": "secret"});
    let billing = json!({"user": "billing", "password": "secret", "permissions": {"publish": {"deny": denied}}});
    format!("authorization {{ users: [{admin}\n{billing}] }}")
}

async fn broker_for(nats: &Nats, user: &str) -> JetStream {
    let context = connect(nats, user).await;
    JetStream::new(context.get_consumer_from_stream("billing", "ORDERS").await.unwrap()).unwrap()
}

/// Returns a server with a backlog, and a broker that holds one unacked message.
async fn start(max_ack_pending: i64) -> (Nats, JetStream) {
    let nats = Nats::start_with(&users(&[]));
    let admin = connect(&nats, "admin").await;
    let stream = admin.create_stream("ORDERS").await.unwrap();
    for _ in 0..50 {
        admin.publish("ORDERS", "order".into()).await.unwrap().await.unwrap();
    }
    let config = Config {
        durable_name: Some("billing".into()),
        ack_wait: Duration::from_secs(3600),
        max_ack_pending,
        ..Config::default()
    };
    stream.create_consumer(config).await.unwrap();
    let broker = broker_for(&nats, "billing").await;
    next(&broker, FetchLimit::new(1, usize::MAX)).await;
    (nats, broker)
}

/// The fetch must succeed, because an error would affect readiness.
async fn assert_empty_fetch(broker: &JetStream) {
    assert!(broker.fetch(1).await.unwrap().is_empty());
}

#[tokio::test]
async fn revoked_permission_warns_without_an_outage() {
    let (logs, _guard) = Logs::warnings();
    let (nats, broker) = start(1).await;
    nats.reload(&users(&[PULL_SUBJECT]));
    let revoked = Instant::now();
    WAIT.eventually("the warning", async || {
        assert_empty_fetch(&broker).await;
        logs.count(WARNING) > 0
    })
    .await;
    assert!(revoked.elapsed() >= Duration::from_secs(20));

    assert_empty_fetch(&broker).await;
    assert_eq!(logs.count_lines(&[WARNING, "slow handler", PULL_SUBJECT]), 1);
}

#[tokio::test]
async fn slow_handler_does_not_warn_while_the_server_responds() {
    let (logs, _guard) = Logs::warnings();
    let (_nats, broker) = start(1).await;
    let started = Instant::now();
    while started.elapsed() < LONG_ENOUGH_TO_WARN {
        assert_empty_fetch(&broker).await;
    }
    assert_eq!(logs.count(WARNING), 0);
}

/// The first message stays unacked, so the ack floor never moves.
#[tokio::test]
async fn silence_does_not_warn_while_another_instance_acks() {
    let (logs, _guard) = Logs::warnings();
    let (nats, broker) = start(2).await;
    nats.reload(&users(&[PULL_SUBJECT]));
    let other = broker_for(&nats, "admin").await;
    let started = Instant::now();
    while started.elapsed() < LONG_ENOUGH_TO_WARN {
        for fetched in other.fetch(1).await.unwrap() {
            assert_empty_fetch(&broker).await;
            other.ack(Committed::for_tests(fetched.receipt)).await.unwrap();
        }
    }
    assert_eq!(logs.count(WARNING), 0);
}
