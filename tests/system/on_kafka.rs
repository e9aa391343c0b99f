//! Runs the system tests for brokers on Kafka. `scripts/test system` runs this test.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod brokers;

use inbox::kafka::Kafka;
use inbox::kafka::rdkafka::ClientConfig;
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
