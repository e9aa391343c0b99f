//! A consumer with its defaults dead-letters the second of two messages with one id, on each store.

use std::time::Duration;

use inbox::{BoxError, Consumer, Inbox, MemoryBroker, Pending, Transactions, Upkeep};
use inbox_system_tests::program::Store;
use inbox_test_support::OneMessage;
use metrics_exporter_prometheus::PrometheusBuilder;

/// Runs a consumer with a broker of its own. Returns how many messages it has processed. The payload `bad` fails.
async fn consume<S: Transactions>(store: S, messages: &[(&str, &str)]) -> u64 {
    let broker = MemoryBroker::new();
    for (id, payload) in messages {
        broker.publish("orders", id, *payload);
    }
    let consumer = Consumer::new(broker.clone(), Inbox::new(store, "billing").unwrap());
    let consumer = consumer
        .batch(10)
        .attempts(1)
        .until(async move { broker.drained().await });
    let run = consumer.run(async |_, message| match &message.payload[..] {
        b"bad" => Err(BoxError::from("test failure")),
        _ => Ok(()),
    });
    let counts = tokio::time::timeout(Duration::from_secs(300), run).await;
    counts.unwrap().unwrap().processed
}

/// Returns how many differing duplicates the consumers of `work` have counted.
async fn differing(work: impl Future<Output = ()>) -> u64 {
    let recorder = PrometheusBuilder::new().with_recommended_naming(true).build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    Box::pin(work).await;
    crate::metrics::value(
        &recorder.handle().render(),
        "inbox_differing_duplicates_total",
        "billing",
    )
}

/// Each consumer connects by itself, so that they share only the database, as processes do.
async fn check<S: Transactions + Upkeep + Pending>(connect: impl AsyncFn() -> S) {
    let operator = Inbox::new(connect().await, "billing").unwrap();
    operator.setup().await.unwrap();
    let run = async |messages: &[(&str, &str)]| consume(connect().await, messages).await;

    let in_one_batch = async { assert_eq!(run(&[("1", "placed"), ("1", "paid"), ("1", "placed")]).await, 1) };
    assert_eq!(differing(in_one_batch).await, 1);

    let first = async || operator.find("1".parse().unwrap()).await.unwrap().unwrap();
    let before = first().await;
    let after_a_restart = async { assert_eq!(run(&[("1", "paid"), ("1", "placed"), ("2", "placed")]).await, 1) };
    assert_eq!(differing(after_a_restart).await, 1);

    let after = first().await;
    assert!(after.processed_at > before.processed_at && after.fingerprint == before.fingerprint);
    assert_eq!(operator.count_pending().await.unwrap().dead, 1);

    let at_once = async {
        let (first, second) = tokio::join!(run(&[("3", "placed")]), run(&[("3", "paid")]));
        assert_eq!(first + second, 1);
    };
    assert_eq!(differing(at_once).await, 1);
    assert_eq!(operator.count_pending().await.unwrap().dead, 2);

    let after_a_repair = async {
        assert_eq!(run(&[("4", "bad")]).await, 0);
        let dead = operator.find_pending("4".parse().unwrap()).await.unwrap().unwrap();
        assert!(operator.repair(&dead, b"good".into()).await.unwrap());
        let lease = Duration::from_secs(300);
        let taken = operator.store().take(operator.group(), 1, lease).await.unwrap();
        let delivery = inbox::Delivery::new(dead.message.id).with_lease(taken[0].message.token);
        let outcome = operator.process(delivery, async |_| Ok::<_, BoxError>(())).await;
        assert!(outcome.unwrap().may_acknowledge());
        assert_eq!(run(&[("4", "bad")]).await, 0);
    };
    assert_eq!(differing(after_a_repair).await, 0);
}

#[tokio::test]
async fn on_sqlite() {
    let store = Store::sqlite();
    let url = store.url();
    let path = url.strip_prefix("sqlite:").unwrap();
    check(async || inbox::sqlite::SqliteInbox::open(path).await.unwrap()).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn on_mariadb() {
    let server = inbox_test_servers::MySql::start();
    check(async || inbox::mysql::MySqlInbox::new(sqlx::MySqlPool::connect(&server.url()).await.unwrap())).await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn on_redis() {
    let server = inbox_test_servers::Redis::start(&inbox_test_servers::Redis::DURABLE);
    check(async || {
        inbox::redis::RedisInbox::builder()
            .connect(&*server.url())
            .await
            .unwrap()
    })
    .await;
}

#[cfg(feature = "mongodb")]
#[tokio::test]
async fn on_mongodb() {
    let server = inbox_test_servers::MongoDb::start();
    check(async || inbox::mongodb::MongoInbox::connect(&server.url("shop")).await.unwrap()).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn on_postgresql() {
    let server = inbox_test_servers::Postgres::start();
    check(async || inbox::postgres::PostgresInbox::connect(&server.url()).await.unwrap()).await;
}
