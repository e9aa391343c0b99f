//! What the log reports of a durable consumer, beyond the laws for all brokers.

use std::sync::atomic::Ordering;

use inbox_consumer::broker::{Log, LogProgress};
use inbox_consumer::{Broker, Committed, FetchLimit, Fetched};
use inbox_core::ErrorKind;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_nats::{JetStream, Receipt};
use inbox_test_support::Logs;
use serde_json::json;

use crate::{LOG_LEVELS, Server, publish_latin_1};

async fn progress(log: &dyn Log) -> LogProgress {
    loop {
        match log.progress().await {
            Ok(mut all) => return all.remove(0),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
        }
    }
}

pub(crate) async fn one(broker: &JetStream) -> Fetched<Receipt> {
    loop {
        match broker.fetch(1).await.map(|mut fetched| fetched.pop()) {
            Ok(Some(fetched)) => return fetched,
            Ok(None) => {}
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
}

async fn ack(broker: &JetStream, delivery: Fetched<Receipt>) {
    // If the confirmation is late, the ack counts all the same.
    let _ = broker.ack(Committed::for_tests(delivery.receipt)).await;
}

#[tokio::test]
async fn floor_of_a_new_or_filtered_consumer_stays_below_unacknowledged_messages() {
    let server = Server::with_durable(json!({})).await;
    server.publish_both(0..10).await;
    let from_5 = json!({"deliver_policy": "by_start_sequence", "opt_start_seq": 5, "filter_subject": "orders.odd"});
    let mut rows = vec![
        (json!({"filter_subject": "orders.odd"}), Some(1), "orders.odd", [2, 4]),
        (from_5, Some(5), "orders.odd", [6, 8]),
        (json!({"filter_subject": "orders.*"}), Some(1), "orders.*", [1, 2]),
        (
            json!({"deliver_policy": "by_start_time", "opt_start_time": "2020-01-01T00:00:00Z"}),
            None,
            "",
            [1, 2],
        ),
    ];
    if server.is_recent() {
        let several = json!({"filter_subjects": ["orders.odd", "orders.none"]});
        rows.push((several, Some(1), "orders.none orders.odd", [2, 4]));
    }
    let mut tenure = String::new();
    for (config, since, filter, positions) in rows {
        server.create_again(config).await;
        let broker = server.broker().await;
        let log = broker.log().unwrap();
        let new = progress(&*log).await;
        assert!(new.floor <= positions[0] && new.tenure != tenure, "{new:?}");
        assert_eq!((new.since, &*new.filter), (since, filter));
        tenure = new.tenure;

        let (first, second) = (one(&broker).await, one(&broker).await);
        let delivered = [&first, &second].map(|delivery| delivery.position.as_ref().unwrap().position);
        assert_eq!(delivered, positions);
        assert_eq!([new.last_number, first.number, second.number], [0, 1, 2].map(Some));
        ack(&broker, second).await;
        let open = progress(&*log).await;
        assert!(
            open.floor <= positions[0] && open.shared_until > positions[1],
            "{open:?}"
        );
        ack(&broker, first).await;
        while progress(&*log).await.floor <= positions[1] {}

        let range = positions[0]..positions[1] + 1;
        let excerpt = log.read("ORDERS", range, FetchLimit::new(10, 1 << 20)).await.unwrap();
        let read: Vec<u64> = excerpt.messages.iter().map(|fetched| fetched.receipt).collect();
        assert_eq!((&*read, excerpt.deleted), (&positions[..], 0));
    }
}

#[tokio::test]
async fn settings_with_which_the_floor_passes_messages_turn_the_log_off() {
    let server = Server::with_durable(json!({})).await;
    let (logs, _collecting) = Logs::collect(LOG_LEVELS);
    let warnings = |setting| logs.count_lines(&["WARN", "code=checkpoints_unsupported", setting]);
    server.publish_both(0..2).await;
    let broker = server.broker().await;
    let log = broker.log().unwrap();
    let before = progress(&*log).await;
    server.configure(json!({"max_deliver": 5})).await;
    ack(&broker, one(&broker).await).await;
    for _ in 0..2 {
        let after = progress(&*log).await;
        assert!(after.is_over && after.floor == before.floor, "{after:?}");
    }
    assert_eq!((one(&broker).await.position, warnings("`max_deliver`")), (None, 1));

    let last = json!({"deliver_policy": "last_per_subject", "filter_subject": "orders.>"});
    for (config, setting) in [
        (last, "`last_per_subject`"),
        (json!({"replay_policy": "original"}), "`replay_policy`"),
    ] {
        server.create_again(config).await;
        assert!(
            server.broker().await.log().is_none() && warnings(setting) == 1,
            "{setting}"
        );
    }
    let ephemeral = server
        .context
        .create_consumer_on_stream(Config::default(), "ORDERS")
        .await;
    assert!(JetStream::new(ephemeral.unwrap()).unwrap().log().is_none());
    assert_eq!(warnings("ephemeral"), 1);
}

#[tokio::test]
async fn reset_under_a_running_client_begins_a_tenure() {
    let server = Server::with_durable(json!({})).await;
    if !server.supports("consumer resets") {
        return;
    }
    server.publish_both(0..20).await;
    let broker = server.broker().await;
    let log = broker.log().unwrap();
    ack(&broker, one(&broker).await).await;
    let before = progress(&*log).await;
    server.ask("CONSUMER.RESET.ORDERS.billing", json!({"seq": 10})).await;
    // The server's count of deliveries is then higher than before.
    for _ in 0..3 {
        ack(&broker, one(&broker).await).await;
    }
    let after = progress(&*log).await;
    assert!(after.tenure != before.tenure && after.since.is_none(), "{after:?}");
    assert_eq!(progress(&*log).await.tenure, after.tenure);
}

#[tokio::test]
async fn read_does_not_get_all_messages_of_other_subjects() {
    let server = Server::with_durable(json!({"filter_subject": "orders.a"})).await;
    for first in [0, 1_000] {
        server.publish_both(first..first + 500).await;
        server.publish_orders(first + 500..first + 502).await;
    }
    let (log, traffic) = (
        server.broker().await.log().unwrap(),
        server.context.client().statistics(),
    );
    let before = traffic.out_messages.load(Ordering::Relaxed);
    let excerpt = log
        .read("ORDERS", 1..1_004, FetchLimit::new(10, 1 << 20))
        .await
        .unwrap();
    let read: Vec<u64> = excerpt.messages.iter().map(|fetched| fetched.receipt).collect();
    assert_eq!((read, excerpt.end, excerpt.deleted), (vec![501, 502, 1_003], 1_004, 0));
    assert!(traffic.out_messages.load(Ordering::Relaxed) - before < 200);
}

#[tokio::test]
async fn message_that_cannot_be_delivered_is_not_read() {
    let server = Server::with_durable(json!({})).await;
    publish_latin_1(&server.nats);
    server.publish_both(0..1).await;
    let log = server.broker().await.log().unwrap();
    let excerpt = log.read("ORDERS", 1..3, FetchLimit::new(10, 1 << 20)).await.unwrap();
    assert_eq!((excerpt.messages.len(), excerpt.end, excerpt.deleted), (1, 3, 0));
}
