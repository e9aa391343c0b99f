//! Takes over from a program that keeps Kafka's offsets in its own table, as the guide's page on moving says.

use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use futures_util::future::try_join_all;
use inbox::kafka::Kafka;
use inbox::kafka::rdkafka::producer::{FutureProducer, FutureRecord};
use inbox::postgres::PostgresInbox;
use inbox::{Consumer, ConsumerCounts, IdSource, Inbox, MessageId, Routes};
use inbox_test_servers::{Postgres, shared_kafka};
use rustix::process::{Signal, getpid, kill_process};
use sqlx::PgPool;
use tokio::process::Command;

use crate::WAIT;
use crate::brokers::kafka_config;

include!("guide/offsets.rs");

const TEST: &str = "offsets::each_effect_happens_once_with_four_workers_failures_and_a_kill";

/// In the process that gets killed, this environment variable has the addresses of Kafka and PostgreSQL.
const SERVERS: &str = "INBOX_TEST_OFFSETS_SERVERS";

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 3;
const PER_PARTITION: i32 = 200;
const EVENTS: i32 = PARTITIONS * PER_PARTITION;

/// The old program has finished the first partition and half of the second, and has never seen the third.
const OLD_STATE: &str = "
    CREATE TABLE offsets (topic text, partition int, last_offset bigint);
    INSERT INTO offsets VALUES ('orders', 0, 199), ('orders', 1, 99), ('payments', 2, 199);
    CREATE TABLE effects AS SELECT generate_series(0, 299) AS event";

/// This event kills the first process, in the middle of the third partition.
const FATAL_EVENT: i32 = 500;

async fn publish() {
    shared_kafka().create_topic(TOPIC, PARTITIONS, &[]);
    let mut config = kafka_config(&shared_kafka().address());
    let producer: FutureProducer = config.set("enable.idempotence", "true").create().unwrap();
    let sent = (0..EVENTS).map(|event| {
        let payload = format!(r#"{{"event":{event}}}"#);
        let record = FutureRecord::<(), _>::to(TOPIC).partition(event / PER_PARTITION);
        producer.send_result(record.payload(&payload)).unwrap()
    });
    assert!(try_join_all(sent).await.unwrap().iter().all(Result::is_ok));
}

async fn write(tx: &mut PostgresTx, message: Message) -> Result<(), BoxError> {
    let event: i32 = message.original_id.parse()?;
    let insert = sqlx::query("INSERT INTO effects VALUES ($1)").bind(event);
    insert.execute(&mut **tx).await?;
    if event == FATAL_EVENT && std::env::var_os(SERVERS).is_some() {
        kill_process(getpid(), Signal::KILL)?;
    }
    if event % 7 == 0 && message.attempt <= 1 {
        return Err("the first attempt fails, so later offsets overtake it".into());
    }
    Ok(())
}

async fn consume(kafka: &str, database: &str) -> ConsumerCounts {
    let pool = PgPool::connect(database).await.unwrap();
    let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing").unwrap();
    inbox.setup().await.unwrap();
    let mut config = kafka_config(kafka);
    config.set("group.id", "new-billing");
    // So that the second process takes over at once.
    config.set("group.instance.id", "billing");
    let broker = Kafka::new(&config, &[TOPIC])
        .unwrap()
        .ids(IdSource::json_field("event"));
    let backoff = Duration::from_secs(1);
    let consumer = Consumer::new(broker, inbox).concurrency(4).backoff(backoff, backoff);
    let counts = consumer.counts();
    let ids: Vec<String> = (0..EVENTS)
        .map(|event| MessageId::new(event.to_string()).unwrap().to_string())
        .collect();
    let end = WAIT.eventually("all events", async || {
        let is_done = "SELECT count(*) = $1 AND NOT EXISTS (SELECT FROM inbox_pending) FROM inbox_events \
                       WHERE event_id = ANY ($2::uuid[])";
        sqlx::query_scalar::<_, bool>(is_done)
            .bind(EVENTS)
            .bind(&ids)
            .fetch_one(&pool)
            .await
            .unwrap()
    });
    let routes = Routes::new(()).on(TOPIC, write).around(skip_old);
    tokio::select! {
        result = consumer.run_parallel(routes) => panic!("{result:?}"),
        () = end => counts.get(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_effect_happens_once_with_four_workers_failures_and_a_kill() {
    if let Ok(servers) = std::env::var(SERVERS) {
        let (kafka, database) = servers.split_once(' ').unwrap();
        consume(kafka, database).await;
        unreachable!("the handler kills this process");
    }
    let database = Postgres::start();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    sqlx::raw_sql(OLD_STATE).execute(&pool).await.unwrap();
    publish().await;
    let kafka = shared_kafka().address();

    let mut first = Command::new(std::env::current_exe().unwrap());
    first
        .args(["--exact", TEST])
        .env(SERVERS, format!("{kafka} {}", database.url()));
    let output = first.output().await.unwrap();
    assert_eq!(output.status.signal(), Some(Signal::KILL.as_raw()), "{output:?}");
    let counts = consume(&kafka, &database.url()).await;
    assert!(counts.failed > 0, "{counts:?}");

    let effects = sqlx::query_scalar("SELECT event FROM effects ORDER BY event");
    let effects: Vec<i32> = effects.fetch_all(&pool).await.unwrap();
    assert_eq!(effects, (0..EVENTS).collect::<Vec<_>>());
}
