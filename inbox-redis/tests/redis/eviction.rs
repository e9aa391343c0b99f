//! What the log says about a server that evicts keys.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Risk};
use inbox_redis::RedisInbox;
use inbox_redis::redis::cmd;
use inbox_test_servers::Redis;
use inbox_test_support::Logs;

use crate::{Database, WAIT};

const EVICTED: &str = "code=redis_keys_evicted";

async fn with_memory(server: &Redis, limit: &str, policy: &str) -> Database {
    let database = Database::on(&server.url()).await;
    database
        .run_words(&format!("CONFIG SET maxmemory {limit} maxmemory-policy {policy}"))
        .await;
    database
}

#[tokio::test]
async fn even_an_idle_consumer_logs_an_error_when_keys_are_evicted() {
    let server = Redis::start(&Redis::DURABLE);
    let (log, _collecting) = Logs::warnings();
    let database = with_memory(&server, "8mb", "allkeys-lru").await;
    let accepting = RedisInbox::builder().accept_risk(Risk::Eviction);
    let inbox = database.inbox_with(accepting, &database.url).await;
    let broker = MemoryBroker::new();
    broker.publish("orders", "a", "");
    let consumer = Consumer::new(broker.clone(), inbox).run(async |_, _| Ok::<_, BoxError>(()));
    let fill = async {
        broker.drained().await;
        assert_eq!(log.count_errors(EVICTED), 0);
        for key in 0..100 {
            let () = database
                .run(cmd("SET").arg((key, "x".repeat(100_000), "EX", 3_600)))
                .await;
        }
        WAIT.eventually("the error", async || log.count_errors(EVICTED) > 0)
            .await;
    };
    tokio::select! {
        ended = Box::pin(consumer) => panic!("the consumer has ended: {ended:?}"),
        () = fill => {}
    }
}

#[tokio::test]
async fn volatile_policy_without_a_retention_gets_a_warning_and_one_error() {
    let server = Redis::start(&Redis::DURABLE);
    let (log, _collecting) = Logs::warnings();
    let database = with_memory(&server, "8mb", "volatile-lru").await;
    let health = database.inbox.check().await.unwrap();
    assert!(
        health.is_healthy() && health.to_string().contains("volatile-lru"),
        "{health}"
    );
    for (round, errors) in [0, 1, 1, 1].into_iter().enumerate() {
        assert!(database.process(&database.inbox, &round.to_string()).await.is_ok());
        assert_eq!(log.count_errors(EVICTED), errors);
        for key in 0..100 {
            let () = database.run(cmd("SETEX").arg((key, 3_600, "x".repeat(100_000)))).await;
        }
        // Skip ahead to the next poll.
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(61)).await;
        tokio::time::resume();
    }
}
