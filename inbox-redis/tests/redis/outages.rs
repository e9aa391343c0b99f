//! Servers that answer, but refuse work.

use std::time::{Duration, Instant};

use inbox_core::{ErrorKind, Outcome, RetryPolicy, Transactions};
use inbox_redis::RedisInbox;
use inbox_redis::redis::{InfoDict, cmd};
use inbox_test_servers::Redis;

use crate::Database;

async fn statistic(database: &Database, name: &str) -> u64 {
    database.run::<InfoDict>(&cmd("INFO")).await.get(name).unwrap()
}

#[tokio::test]
async fn server_that_refuses_writes_is_unavailable() {
    // The other server refuses to replicate without its password.
    let (server, other) = (Redis::start(&Redis::DURABLE), Redis::start(&Redis::DURABLE));
    other.run("CONFIG SET requirepass secret");
    let replicate = format!("REPLICAOF 127.0.0.1 {}", other.port());
    let database = Database::on(&server.url()).await;
    let inbox = database.inbox.clone().with_retry(RetryPolicy::never());
    for (refuse, accept) in [
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
        (
            "CONFIG SET min-replicas-to-write 1",
            "CONFIG SET min-replicas-to-write 0",
        ),
        (&replicate, "REPLICAOF NO ONE"),
    ] {
        let message = inbox_test_servers::unique_name();
        database.run_words(refuse).await;
        let before = statistic(&database, "total_connections_received").await;
        let start = Instant::now();
        loop {
            for result in [inbox.probe().await, database.process(&inbox, &message).await.map(drop)] {
                let error = result.unwrap_err();
                assert_eq!(error.kind(), ErrorKind::Unavailable, "{refuse}: {error}");
            }
            if start.elapsed() > Duration::from_millis(300) {
                break;
            }
        }
        let opened = statistic(&database, "total_connections_received").await - before;
        assert!(opened < 10, "{refuse}: {opened} connections");
        database.run_words(accept).await;
        inbox.probe().await.unwrap();
        assert!(matches!(
            database.process(&inbox, &message).await,
            Ok(Outcome::Processed(()))
        ));
    }
}

#[tokio::test]
async fn server_without_free_connections_is_unavailable() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    database.run_words("ACL SETUSER user on >secret ~* +@all").await;
    database.run_words("CONFIG SET maxclients 1").await;
    let url = server.url();
    for url in [
        url.replace("//", "//user:secret@"),
        format!("{url}1"),
        format!("{url}?protocol=resp3"),
        url,
    ] {
        let ready = async { RedisInbox::connect(url.as_str()).await?.ready().await };
        let error = ready.await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{url}: {error}");
    }
}

#[tokio::test]
async fn rollback_stops_the_query_of_a_cancelled_handler() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    let blocked = async |count| {
        while statistic(&database, "blocked_clients").await != count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let mut tx = database.inbox.store().begin().await.unwrap();
    let forever = cmd("BLPOP").arg(("empty", 0)).take();
    tokio::select! {
        reply = tx.query::<()>(&forever) => panic!("{reply:?}"),
        () = blocked(1) => {}
    }
    database.inbox.store().rollback(tx).await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), blocked(0)).await.unwrap();
}

#[tokio::test]
async fn database_that_cannot_be_selected_is_no_outage() {
    let server = Redis::start(&Redis::DURABLE);
    let url = server.url();
    let database = Database::on(&format!("{url}15")).await;
    assert!(database.process(&database.inbox, "a").await.is_ok());
    assert_eq!(database.count_effects("a").await, 1);

    database.run_words("ACL SETUSER user on >secret ~* +@all -select").await;
    let failure = async |url: String| RedisInbox::connect(url.as_str()).await.unwrap_err().kind();
    assert_eq!(failure(format!("{url}16")).await, ErrorKind::InvalidInput);
    assert_eq!(
        failure(url.replace("//", "//user:secret@") + "1").await,
        ErrorKind::Denied
    );
    database.run_words("CONFIG SET requirepass secret").await;
    assert_eq!(failure(format!("{url}1")).await, ErrorKind::Denied);
}
