//! A whole consumer on Redis.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Message};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::Redis;
use tokio::sync::Notify;

use crate::{Database, id};

/// Returns a consumer that ends when it has acknowledged one message.
fn consumer_of(database: &Database, message: &str) -> Consumer<MemoryBroker, RedisInbox> {
    let broker = MemoryBroker::new();
    broker.publish("orders", message, "");
    Consumer::new(broker.clone(), database.inbox.clone()).until(async move {
        tokio::time::timeout(Duration::from_secs(120), broker.drained())
            .await
            .unwrap();
    })
}

#[tokio::test]
async fn records_last_for_the_consumers_retention() {
    const MONTH: u64 = 30 * 86_400;
    let database = Database::new().await;
    assert!(database.process(&database.inbox, "old").await.is_ok());
    let consumer = consumer_of(&database, "new").retention(Duration::from_secs(MONTH));
    consumer.run(async |_, _| Ok::<_, BoxError>(())).await.unwrap();
    for message in ["old", "new"] {
        let record = database.inbox.store().key(database.inbox.group(), id(message));
        let left: u64 = database.run(cmd("TTL").arg(record)).await;
        assert!(left.abs_diff(MONTH) < 600, "{message}: {left}");
    }
}

#[tokio::test]
async fn refused_writes_cost_no_attempt() {
    // This server refuses to replicate without its password.
    let other = Redis::start(&[]);
    other.run("CONFIG SET requirepass secret");
    let replicate = format!("REPLICAOF 127.0.0.1 {}", other.port());
    tokio::join!(
        survives("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
        survives(&replicate, "REPLICAOF NO ONE"),
    );
}

/// The server refuses writes for three seconds, starting in the handler's first run.
async fn survives(refuse: &str, accept: &str) {
    let server = Redis::start(&[]);
    let database = Database::on(&server.url()).await;
    let (is_first_run, refusing) = (AtomicBool::new(true), Notify::new());
    let consumer = consumer_of(&database, "a")
        .attempts(1)
        .run(async |tx: &mut RedisTx, _: &Message| {
            if is_first_run.swap(false, Ordering::Relaxed) {
                database.run_words(refuse).await;
                refusing.notify_one();
            }
            tx.pipe().incr(database.effect("a"), 1);
            Ok::<_, BoxError>(())
        });
    let outage = async {
        refusing.notified().await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        database.run_words(accept).await;
        Ok(())
    };
    let (counts, ()) = tokio::try_join!(consumer, outage).unwrap();
    assert_eq!([counts.processed, counts.failed, counts.dead], [1, 0, 0], "{refuse}");
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn commands_beside_a_failed_one_are_not_repeated() {
    let database = Database::new().await;
    let run = consumer_of(&database, "a").run(async |tx: &mut RedisTx, _: &Message| {
        tx.pipe()
            .incr(database.effect("a"), 1)
            .lpush(database.effect("a"), "not a list");
        Ok::<_, BoxError>(())
    });
    assert_eq!(run.await.unwrap().dead, 1);
    assert_eq!(database.count_effects("a").await, 1);
    assert!(
        database
            .inbox
            .find_pending(id("a"))
            .await
            .unwrap()
            .unwrap()
            .may_have_effects()
    );
}
