//! Runs the system tests for brokers on Kafka. `scripts/test system` runs this test.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod brokers;

use inbox::Consumer;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::kafka::{Kafka, KafkaPublisher};
use inbox_system_tests::sources::{Group, publish};
use inbox_system_tests::watch;
use inbox_test_servers::{shared_kafka, unique_name};

brokers::tests!(
    kafka,
    on_kafka,
    checkpoints::a_restore_loses_nothing_and_a_replay_repeats_nothing,
    checkpoints::a_restore_without_the_checkpoints_is_noticed_and_a_rewind_repairs_it
);

/// No other test of this program uses the proxy.
#[tokio::test(flavor = "multi_thread")]
async fn idle_consumers_notice_outages_of_kafka() {
    let (server, topic) = (shared_kafka(), unique_name());
    server.create_topic(&topic, 1, &[]);
    let broker = || {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", format!("127.0.0.1:{}", server.proxy().port()));
        Kafka::new(config.set("group.id", unique_name()), &[&topic]).unwrap()
    };
    watch::idle_consumers_notice_outages(server.proxy(), broker(), broker()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_run_only_the_retries_of_their_topics_and_patterns() {
    let (server, prefix, group) = (shared_kafka(), unique_name(), Group::new().await);
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", server.address());
    let broker = |topics: &[&str]| Kafka::new(config.clone().set("group.id", unique_name()), topics).unwrap();
    let [payments, eu, us] = ["payments", "orders-eu", "orders-us"].map(|name| format!("{prefix}-{name}"));
    for topic in [&payments, &eu, &us] {
        server.create_topic(topic, 1, &[]);
        publish(&KafkaPublisher::new(&config).unwrap(), topic).await;
        group.fail(broker(&[topic])).await;
    }
    group.retry_and_enqueue().await;

    group.assert_runs(Consumer::from_store(group.0.clone()), &["job"]).await;
    let pattern = format!("^{prefix}-orders-.*");
    group
        .assert_runs(group.consumer(broker(&[&pattern])), &[&eu, &us])
        .await;
    // A subscription that has gained a topic keeps its retries.
    group
        .assert_runs(group.consumer(broker(&[&payments, &eu])), &[&payments])
        .await;
}
