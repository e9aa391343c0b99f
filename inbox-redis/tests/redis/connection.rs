//! Connections that are broken or busy, or that lead to the wrong server.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{ErrorKind, Outcome, RetryPolicy, Transactions, Upkeep};
use inbox_redis::RedisInbox;
use inbox_test_servers::{Fault, Redis};
use inbox_test_support::OneMessage;
use tokio::net::TcpListener;

use crate::{Database, address, id, proxy_before};

/// Shorter than the default timeout, but long enough for a reply on a busy machine.
const IMPATIENT: Duration = Duration::from_secs(2);

/// Opens `count` connections and leaves them idle.
async fn open_connections(store: &RedisInbox, count: usize) {
    let mut open = Vec::new();
    for _ in 0..count {
        open.push(store.begin().await.unwrap());
    }
}

#[tokio::test]
async fn broken_idle_connections_are_replaced_in_one_attempt() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let inbox = database
        .inbox_with(RedisInbox::builder().timeout(IMPATIENT), &url)
        .await;
    let inbox = inbox.with_retry(RetryPolicy::never());
    // A firewall may silently drop the packets of a connection. A server that restarts closes its connections.
    for (message, fault) in [("a", Fault::Silence), ("b", Fault::LoseAnswer)] {
        open_connections(inbox.store(), 16).await;
        proxy.disturb(fault);
        let outcome = database.process(&inbox, message).await;
        assert!(matches!(outcome, Ok(Outcome::Processed(()))), "{outcome:?}");
    }
}

#[tokio::test]
async fn check_fails_in_time_if_the_server_does_not_answer() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let builder = RedisInbox::builder().timeout(IMPATIENT);
    let inbox = database.inbox_with(builder, &url).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy.redirect(silent.local_addr().unwrap().port());
    proxy.disturb(Fault::Silence);
    let error = inbox.store().check().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn connections_to_an_old_primary_are_replaced_after_a_failover() {
    let old = Redis::start(&Redis::DURABLE);
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&old.url());
    let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
    open_connections(inbox.store(), 16).await;
    // Replicas reject writes. The primary of this one does not exist.
    Database::on(&old.url()).await.run_words("REPLICAOF 127.0.0.1 1").await;
    let health = inbox.check().await.unwrap();
    assert!(
        !health.is_healthy() && health.to_string().contains("connect to the primary"),
        "{health}"
    );

    proxy.redirect(address(&database.url).1);
    let outcome = database.process(&inbox, "a").await;
    assert!(matches!(outcome, Ok(Outcome::Processed(()))), "{outcome:?}");
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn waiting_for_a_connection_ends_at_the_time_limit() {
    let database = Database::new().await;
    let one = RedisInbox::builder().max_transactions(NonZeroUsize::MIN);
    let inbox = database
        .inbox_with(one.clone(), &database.url)
        .await
        .with_time_limit(IMPATIENT);
    let _open = inbox.store().begin().await.unwrap();
    let error = database.process(&inbox, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");

    let inbox = database.inbox_with(one.timeout(IMPATIENT), &database.url).await;
    let _open = inbox.store().begin().await.unwrap();
    let error = inbox.store().begin().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Busy, "{error}");
    // Leases must be renewed while handlers use all connections.
    let renewed = inbox.store().renew(&inbox.key(id("a")), 1, IMPATIENT).await;
    assert!(matches!(renewed, Ok(false)), "{renewed:?}");
}

#[tokio::test]
async fn finished_transactions_watch_no_keys() {
    let database = Database::new().await;
    let one = RedisInbox::builder().max_transactions(NonZeroUsize::MIN);
    let inbox = database.inbox_with(one, &database.url).await;
    for (message, roll_back) in [("a", true), ("b", false)] {
        let mut tx = inbox.store().begin().await.unwrap();
        assert!(inbox.try_claim(&mut tx, crate::id(message)).await.unwrap().is_new());
        if roll_back {
            inbox.store().rollback(tx).await.unwrap();
        } else {
            drop(tx);
        }
        let mut tx = inbox.store().begin().await.unwrap();
        // If the connection still watched the key, its next transaction would fail.
        assert!(database.process(&database.inbox, message).await.is_ok());
        tx.pipe().incr(database.effect("next"), 1);
        inbox.store().commit(tx).await.unwrap();
    }
    assert_eq!(database.count_effects("next").await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_restarts_neither_lose_nor_repeat_effects() {
    const MESSAGES: u32 = 300;
    let mut server = Redis::start(&Redis::DURABLE);
    let database = Arc::new(Database::on(&server.url()).await);
    let next = Arc::new(AtomicU32::new(0));
    let consumers = (0..4).map(|_| {
        let (database, next) = (Arc::clone(&database), Arc::clone(&next));
        tokio::spawn(async move {
            loop {
                let message = next.fetch_add(1, Ordering::Relaxed);
                if message >= MESSAGES {
                    return;
                }
                while let Err(error) = database.process(&database.inbox, &message.to_string()).await {
                    assert!(error.is_retryable(), "{error:?}");
                }
            }
        })
    });
    let consumers: Vec<_> = consumers.collect();
    for position in [100, 200] {
        while next.load(Ordering::Relaxed) < position {
            tokio::task::yield_now().await;
        }
        server.kill();
        server.start_again();
    }
    for consumer in consumers {
        consumer.await.unwrap();
    }
    let after = Database {
        prefix: database.prefix.clone(),
        ..Database::on(&server.url()).await
    };
    for message in 0..MESSAGES {
        assert_eq!(after.count_effects(&message.to_string()).await, 1, "{message}");
    }
}

#[tokio::test]
async fn invalid_urls_and_options_are_errors() {
    for url in ["", "nonsense", "http://localhost/", "redis://127.0.0.1:port/"] {
        let error = RedisInbox::connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{url}: {error}");
    }
    let error = RedisInbox::connect("redis://127.0.0.1:1/").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    for retention in [Duration::ZERO, Duration::MAX] {
        let builder = RedisInbox::builder().retention(retention);
        let error = builder.connect("redis://127.0.0.1:1/").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    }
}

#[tokio::test]
async fn sentinel_and_primary_each_get_their_own_credentials() {
    let (primary, sentinel) = (Redis::start(&Redis::DURABLE), Redis::start(&["--sentinel"]));
    sentinel.run(&format!("SENTINEL MONITOR main 127.0.0.1 {} 1", primary.port()));
    let is_monitored = async || sentinel.run("SENTINEL MASTER main").contains("\nflags\nmaster\n");
    crate::WAIT.eventually("the primary", is_monitored).await;
    assert_eq!(primary.run("ACL SETUSER billing on >first ~* &* +@all"), "OK");
    assert_eq!(sentinel.run("ACL SETUSER watcher on >second &* +@all"), "OK");
    let connect = async |password: &str, sentinel_password: &str| {
        let url = format!(
            "redis+sentinel://billing:{password}@127.0.0.1:{}/main/3?sentinel_user=watcher&\
             sentinel_password={sentinel_password}&protocol=resp3",
            sentinel.port()
        );
        let patient = RedisInbox::builder().timeout(Duration::from_secs(120));
        patient.connect_to(&url.parse().unwrap()).await
    };

    let _store = connect("first", "second").await.unwrap();
    let clients = primary.run("CLIENT LIST");
    let is_ours = |client: &str| {
        [" db=3 ", " user=billing ", " resp=3"]
            .iter()
            .all(|field| client.contains(field))
    };
    assert!(clients.lines().any(is_ours), "{clients}");
    assert_eq!(connect("wrong", "second").await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(connect("first", "wrong").await.unwrap_err().kind(), ErrorKind::Denied);
}
