//! Histories that look like a restore or a replay, and in which checkpoints must do no harm.

use std::ops::Range;
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, ConsumerCounts, IdSource};
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoints, Error, MessageId, Result};
use inbox_kafka::Kafka;
use inbox_test_servers::Proxy;
use rdkafka::admin::{AdminOptions, NewPartitions};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use crate::checkpoints::{Database, admin, delete, lose_offsets, read};
use crate::monitoring::has_logged;
use crate::protocols::{Protocol, concurrently, with_both_protocols};
use crate::server::SERVER;
use crate::support::{PATIENCE, Topic, WAIT, publish};
use crate::topics::damage;

const RETENTION: Duration = Duration::from_secs(1);

async fn fill_partition(topic: &Topic, partition: i32, numbers: Range<usize>) {
    let producer: FutureProducer = topic.config.create().unwrap();
    let send = |number: usize| {
        let id = number.to_string();
        let headers = OwnedHeaders::new().insert(Header {
            key: "id",
            value: Some(&id),
        });
        let record = FutureRecord::<(), _>::to(&topic.name).payload("x").headers(headers);
        producer.send_result(record.partition(partition)).unwrap()
    };
    for sent in numbers.map(send).collect::<Vec<_>>() {
        sent.await.unwrap().unwrap();
    }
}

#[test]
fn lost_commits_are_read_again_in_partitions_that_the_backup_does_not_know() {
    with_both_protocols(async |protocol| {
        let (topic, database) = (protocol.topic(1, &[]), Database::new(Vec::new()));
        topic.fill(0..100, 1).await;
        database.consume(&topic).await;
        let backup = database.backup().await;

        let (more, options) = (NewPartitions::new(&topic.name, 3), AdminOptions::new());
        let results = admin(&topic).create_partitions([&more], &options).await;
        results.unwrap().remove(0).unwrap();
        SERVER.leader(&topic.name, 2);
        for (partition, numbers) in [(0, 100..200), (1, 200..250), (2, 250..300)] {
            fill_partition(&topic, partition, numbers).await;
        }
        for (database, reread) in [(database, 0), (backup, 200)] {
            let counts = database.catch_up(&topic, 3).await;
            assert_eq!((database.effects().len(), counts.reread), (300, reread));
            database.assert_effects(0..300);
        }
    });
}

#[test]
fn messages_of_a_member_with_another_database_are_not_read_again() {
    with_both_protocols(async |protocol| {
        let topic = protocol.topic(1, &[]);
        let [blue, green] = [(); 2].map(|()| Database::new(Vec::new()));
        for (database, numbers) in [
            (&blue, 0..100),
            (&green, 100..200),
            (&blue, 200..300),
            (&green, 300..400),
        ] {
            let end = numbers.end;
            topic.fill(numbers, 1).await;
            database.catch_up(&topic, 1).await;
            assert_eq!(blue.effects().len() + green.effects().len(), end);
        }
        blue.assert_effects((0..100).chain(200..300));
        green.assert_effects((100..200).chain(300..400));
    });
}

/// The database ends up as after a failover during a deployment: it has the new version's records, but no checkpoint
/// that shows the new ids. The deployment is then rolled back.
#[tokio::test(flavor = "multi_thread")]
async fn messages_that_were_acked_under_other_ids_are_in_doubt() {
    let (topic, database) = (Protocol::Classic.topic(1, &[]), Database::new(Vec::new()));
    let (store, group) = (database.0.store(), database.0.group());
    let consume = async |prefix: &'static str, end: u64| {
        let ids = IdSource::from_text_fn(move |message| {
            let number = message.headers.get("id").ok_or("no id")?;
            Ok::<_, &str>(format!("{prefix}{number}"))
        });
        let (stop, run) = start(&database, topic.broker().ids(ids), 3_600 * RETENTION, None);
        WAIT.eventually("the end of the log", async || {
            let checkpoints = database.0.checkpoints().await.unwrap();
            checkpoints.iter().any(|one| one.is_open && one.next == end)
        })
        .await;
        drop(stop);
        run.await.unwrap().unwrap()
    };
    topic.fill(0..10, 1).await;
    consume("", 10).await;
    let replica = store.read_checkpoints(group, "").await.unwrap().rows;
    topic.fill(10..20, 1).await;
    consume("0", 20).await;
    let current = store.read_checkpoints(group, "").await.unwrap();
    for name in current.rows.keys() {
        let swap = current.swap(name, replica.get(name).map(String::as_str));
        assert!(store.swap_checkpoint(group, swap).await.unwrap());
    }

    assert_eq!(consume("", 20).await.reread, 0);
    database.assert_effects(0..20);
    assert_eq!(database.0.count_pending().await.unwrap().dead, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_of_the_last_message_leaves_the_earlier_ones_covered() {
    let compacts_at_once = [
        ("cleanup.policy", "compact"),
        ("segment.ms", "1"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    let (topic, database) = (Protocol::Classic.topic(1, &compacts_at_once), Database::new(Vec::new()));
    let publisher = topic.publisher();
    let send = async |keys: &[(usize, usize)]| {
        let messages = keys
            .iter()
            .map(|(number, key)| topic.message(*number, key.to_string(), 1));
        let results = publish(&publisher, &messages.collect::<Vec<_>>()).await;
        results.into_iter().for_each(Result::unwrap);
    };
    send(&(0..100).zip(0..).collect::<Vec<_>>()).await;
    database.consume(&topic).await;
    database.purge().await;

    // The later ones begin new segments. Kafka does not compact the last.
    for message in [(100, 99), (101, 101), (102, 102)] {
        send(&[message]).await;
    }
    let log = topic.broker().log().unwrap();
    WAIT.eventually("the compaction", async || {
        read(&*log, &topic, 99..100).await.0.is_empty()
    })
    .await;
    database.catch_up(&topic, 1).await;

    lose_offsets(&topic).await;
    database.catch_up(&topic, 1).await;
    assert_eq!(database.effects().len(), 103);
    database.assert_effects(0..103);
}

/// Why a checkpoint never advances again.
#[derive(Debug, Clone, Copy)]
enum Obstacle {
    DroppedTopic,
    DeletedTopic,
    DamagedBatch,
}

/// Starts a consumer that never finishes the message `stuck`. It stops when the sender is dropped.
pub(crate) fn start(
    database: &Database,
    broker: Kafka,
    retention: Duration,
    stuck: Option<usize>,
) -> (oneshot::Sender<()>, JoinHandle<Result<ConsumerCounts>>) {
    let (stop, stopped) = oneshot::channel();
    let consumer = Consumer::new(broker, database.0.clone())
        .retention(retention)
        .shutdown_timeout(Duration::from_secs(5))
        .until(async { stopped.await.unwrap_or_default() });
    let run = consumer.run(async move |tx, message| {
        let number = message.original_id.parse().unwrap();
        if stuck == Some(number) {
            sleep(10 * PATIENCE).await;
        }
        tx.apply(move |effects| effects.push(number));
        Ok::<_, Error>(())
    });
    (stop, tokio::spawn(run))
}

#[test]
fn purge_does_not_wait_for_ever_for_a_checkpoint_that_cannot_advance() {
    let obstacles = [Obstacle::DroppedTopic, Obstacle::DeletedTopic, Obstacle::DamagedBatch];
    concurrently(obstacles, async |obstacle| {
        let (topic, database) = (Protocol::Classic.topic(1, &[]), Database::new(Vec::new()));
        topic.fill(0..10, 1).await;
        match obstacle {
            Obstacle::DroppedTopic | Obstacle::DeletedTopic => {
                let dropped = Protocol::Classic.topic(1, &[]);
                dropped.fill(100..200, 1).await;
                let both = Kafka::new(&topic.config, &[&topic.name, &dropped.name]).unwrap();
                let (stop, run) = start(&database, both, RETENTION, Some(150));
                WAIT.eventually("work in both topics", async || database.effects().contains(&149))
                    .await;
                drop(stop);
                run.await.unwrap().unwrap();
                if matches!(obstacle, Obstacle::DeletedTopic) {
                    delete(&dropped).await;
                }
            }
            Obstacle::DamagedBatch => {
                database.consume(&topic).await;
                topic.produce(None, &[], Some(b"cents=100")).await;
                damage(&topic, b"cents=1");
                topic.move_to(11, "").await;
            }
        }

        let (stop, run) = start(&database, topic.broker(), RETENTION, None);
        topic.fill(10..20, 1).await;
        WAIT.eventually("the new messages", async || database.effects().contains(&19))
            .await;
        WAIT.eventually("the purge of their records", async || {
            sleep(RETENTION / 4).await;
            database.0.purge(RETENTION).await.unwrap();
            let last = database.0.find(MessageId::new("19").unwrap()).await;
            last.unwrap().is_none()
        })
        .await;
        drop(stop);
        run.await.unwrap().unwrap();
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn second_replica_does_not_purge_what_the_repair_of_a_closed_checkpoint_needs() {
    const RETENTION: Duration = Duration::from_secs(8);
    const STAGGER: Duration = Duration::from_millis(1_500);
    let (topic, database) = (Protocol::Classic.topic(1, &[]), Database::new(Vec::new()));
    let notes = async || {
        let table = CheckpointTable::read(database.0.store(), database.0.group()).await;
        table.unwrap().notes().unwrap()
    };
    topic.fill(0..50, 1).await;
    let (stop, run) = start(&database, topic.broker(), RETENTION, None);
    WAIT.eventually("the purge of a canary", async || {
        sleep(RETENTION / 16).await;
        database.0.purge(RETENTION).await.unwrap();
        notes().await.canary_died_at.is_some()
    })
    .await;
    drop(stop);
    run.await.unwrap().unwrap();
    topic.fill(50..100, 1).await;
    database.consume(&topic).await;
    assert!(!database.0.checkpoints().await.unwrap()[0].is_open);
    let backup = database.0.store().backup();
    let restore_at = Instant::now() + RETENTION.mul_f64(0.7);

    topic.fill(100..200, 1).await;
    database.consume(&topic).await;
    sleep_until(restore_at).await;
    database.0.store().restore(&backup);

    // A group takes seconds to form in production, so the second replica purges before the first has a partition.
    let address = SERVER.address();
    let (host, port) = address.split_once(':').unwrap();
    let proxy = Proxy::before(host, port.parse().unwrap());
    proxy.silence(true);
    let mut config = topic.config.clone();
    config.set("bootstrap.servers", format!("127.0.0.1:{}", proxy.port()));
    let replica = || start(&database, Kafka::new(&config, &[&topic.name]).unwrap(), RETENTION, None);
    let last_canary = notes().await.canaries.pop();
    let first = replica();
    sleep(STAGGER).await;
    WAIT.eventually("a new canary", async || notes().await.canaries.pop() != last_canary)
        .await;
    let second = replica();
    sleep(STAGGER).await;
    proxy.silence(false);

    let has_error = || has_logged(&["ERROR", &topic.name]);
    WAIT.eventually("the repair", async || database.effects().len() >= 200 || has_error())
        .await;
    for (stop, run) in [first, second] {
        drop(stop);
        assert_eq!(run.await.unwrap().unwrap().unchecked, 0);
    }
    assert!(!has_error());
    database.assert_effects(0..200);
}
