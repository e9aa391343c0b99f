//! What the log says about a server that evicts keys.

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::BoxError;
use inbox_redis::redis::cmd;
use inbox_test_servers::Redis;
use inbox_test_support::Logs;

use crate::{Database, WAIT};

const AT_RISK: &str = "code=redis_eviction_enabled";
const EVICTED: &str = "code=redis_keys_evicted";

async fn with_memory(server: &Redis, limit: &str, policy: &str) -> Database {
    let database = Database::on(&server.url()).await;
    database
        .run_words(&format!("CONFIG SET maxmemory {limit} maxmemory-policy {policy}"))
        .await;
    database
}

#[tokio::test]
async fn first_transaction_warns_only_if_the_server_can_evict() {
    let server = Redis::start(&[]);
    for (limit, policy, expected) in [
        ("1gb", "volatile-lru", 1),
        ("1gb", "allkeys-lfu", 1),
        ("1gb", "noeviction", 0),
        ("0", "volatile-lru", 0),
    ] {
        let (warnings, _collecting) = Logs::warnings();
        let database = with_memory(&server, limit, policy).await;
        for message in ["a", "b"] {
            assert!(database.process(&database.inbox, message).await.is_ok());
            assert_eq!(warnings.count(AT_RISK), expected, "{limit} {policy}");
        }
    }
}

#[tokio::test]
async fn even_an_idle_consumer_logs_an_error_when_keys_are_evicted() {
    let server = Redis::start(&[]);
    let (log, _collecting) = Logs::warnings();
    let database = with_memory(&server, "8mb", "volatile-lru").await;
    let broker = MemoryBroker::new();
    broker.publish("orders", "a", "");
    let consumer = Consumer::new(broker.clone(), database.inbox.clone()).run(async |_, _| Ok::<_, BoxError>(()));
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
