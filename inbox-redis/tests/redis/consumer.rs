//! A whole consumer on Redis.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Message, Outcome};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::Redis;
use inbox_test_support::OneMessage;
use tokio::sync::{Notify, oneshot};

use crate::{Database, WAIT, id};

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
    let other = Redis::start(&Redis::DURABLE);
    other.run("CONFIG SET requirepass secret");
    let replicate = format!("REPLICAOF 127.0.0.1 {}", other.port());
    tokio::join!(
        survives("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
        survives(&replicate, "REPLICAOF NO ONE"),
    );
}

/// The server refuses writes for three seconds, starting in the handler's first run.
async fn survives(refuse: &str, accept: &str) {
    let server = Redis::start(&Redis::DURABLE);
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

#[tokio::test]
async fn unfinished_message_becomes_a_dead_letter_that_an_operator_can_retry() {
    let database = Database::new().await;
    let inbox = &database.inbox;
    let outcome = inbox.process(id("a"), async |tx| {
        tx.pipe().incr(database.effect("a"), 1).lpush(database.effect("a"), 1);
        Ok::<_, BoxError>(())
    });
    assert!(outcome.await.unwrap_err().may_have_effects());
    let pay = async |tx: &mut RedisTx, _: &Message| {
        tx.pipe().incr(database.effect("a"), 1);
        Ok::<_, BoxError>(())
    };
    assert_eq!(consumer_of(&database, "a").run(pay).await.unwrap().dead, 1);
    assert!(inbox.find_pending(id("a")).await.unwrap().unwrap().may_have_effects());
    assert_eq!(consumer_of(&database, "a").run(pay).await.unwrap().dead, 0);
    assert_eq!(database.count_effects("a").await, 1);

    assert!(inbox.store().retry(&inbox.key(id("a"))).await.unwrap());
    let is_done = async || inbox.find_pending(id("a")).await.unwrap().is_none();
    let worker = Consumer::new(MemoryBroker::new(), inbox.clone());
    tokio::select! {
        ended = Box::pin(worker.run(pay)) => panic!("{ended:?}"),
        () = WAIT.eventually("the retry", is_done) => {}
    }
    assert!(matches!(database.process(inbox, "a").await, Ok(Outcome::Duplicate(_))));
    assert_eq!(database.count_effects("a").await, 2);
}

#[tokio::test]
async fn retry_with_a_failed_command_is_not_retried_again() {
    let database = Database::new().await;
    let (inbox, broker) = (&database.inbox, MemoryBroker::new());
    broker.publish("orders", "a", "");
    let consumer = Consumer::new(broker, inbox.clone()).backoff(Duration::ZERO, Duration::ZERO);
    let is_first_run = AtomicBool::new(true);
    let pay = async |tx: &mut RedisTx, _: &Message| {
        if is_first_run.swap(false, Ordering::Relaxed) {
            return Err(BoxError::from("fails once"));
        }
        tx.pipe().incr(database.effect("a"), 1).lpush(database.effect("a"), 1);
        Ok(())
    };
    let (stop, stopped) = oneshot::channel::<()>();
    let observe = async {
        let is_dead = async || inbox.count_pending().await.unwrap().dead == 1;
        WAIT.eventually("the dead letter", is_dead).await;
        drop(stop);
    };
    let (counts, ()) = tokio::join!(Box::pin(consumer.until(stopped.map(drop)).run(pay)), observe);
    assert_eq!(counts.unwrap().dead, 1);
    assert!(inbox.find_pending(id("a")).await.unwrap().unwrap().may_have_effects());
    assert_eq!(database.count_effects("a").await, 1);
}
