//! Tests `examples/billing` with a JetStream stream.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output};
use std::time::Duration;

use inbox::Upkeep;
use inbox::mongodb::MongoInbox;
use inbox::nats::async_nats::jetstream::consumer::pull::Config;
use inbox::nats::async_nats::{self, jetstream};
use inbox_system_tests::program::{assert_right, example};
use inbox_test_servers::{MongoDbCluster, MongoDbReplicaSet, Nats};

const SIGKILL: i32 = 9;

/// The open transaction of a killed process holds its message until the server ends it, by default after a minute.
const SHORT_TRANSACTIONS: &str = "--setParameter transactionLifetimeLimitSeconds=8";

#[tokio::test]
async fn totals_are_right_after_kills_on_a_replica_set() {
    let servers = MongoDbReplicaSet::start_with(SHORT_TRANSACTIONS);
    bill_with_kills(&servers.url("shop")).await;
}

#[tokio::test]
async fn totals_are_right_after_kills_on_a_cluster() {
    let cluster = MongoDbCluster::start_with([1, 1], SHORT_TRANSACTIONS);
    let url = cluster.url("shop");
    MongoInbox::connect(&url).await.unwrap().setup().await.unwrap();
    // With these keys, half of the invoices are on another shard than their records.
    cluster.shard_collection("shop.inbox_events", "_id.id");
    cluster.shard_collection("shop.invoices", "order_id");
    bill_with_kills(&url).await;
}

async fn bill_with_kills(store: &str) {
    let nats = stream_with_sample().await;
    let from_stream = |arguments: &[&str]| billing(store, &[&["--nats", &nats.url()], arguments].concat());
    for arguments in [
        ["--crash-at", "30", "--batch", "1", "--workers", "1"],
        ["--crash-at", "70", "--batch", "20", "--workers", "3"],
    ] {
        let crashed = from_stream(&arguments);
        assert_eq!(crashed.status.signal(), Some(SIGKILL), "{crashed:?}");
    }
    assert_right(&from_stream(&["--fail-every", "50"]));

    // The ids are the same as in the file.
    let again = assert_right(&billing(store, &["--batch", "100"]));
    assert!(again.contains("duplicates skipped           554\n"), "{again}");
}

fn billing(store: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(example("billing"));
    command.args(["--store", store]).args(arguments).output().unwrap()
}

/// Starts a server that soon redelivers what a killed process had.
async fn stream_with_sample() -> Nats {
    let nats = Nats::start();
    let mut publish = Command::new(example("publish"));
    let published = publish.args(["--create", "--nats", &nats.url()]).output().unwrap();
    assert!(published.status.success(), "{published:?}");
    let context = jetstream::new(async_nats::connect(nats.url()).await.unwrap());
    let config = Config {
        durable_name: Some("billing".into()),
        ack_wait: Duration::from_secs(1),
        ..Config::default()
    };
    context.create_consumer_on_stream(config, "ORDERS").await.unwrap();
    nats
}
