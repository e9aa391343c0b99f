//! Proxies that answer with errors of their own, as Envoy and twemproxy do while they cannot reach the server.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::future::join_all;
use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Error, ErrorKind, Message, Outcome, RetryPolicy, Transactions};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::{Database, WAIT, address, id, proxy_before};

const REFUSALS: [&str; 4] = [
    "-no upstream host\r\n",
    "-ERR Connection refused\r\n",
    "-XX000 the endpoint is starting\r\n",
    "HTTP/1.1 503 Service Unavailable\r\n\r\n",
];

/// Starts a server that gives the same answer to each command. Returns its port, and counts its connections.
async fn refuser(answer: &'static str) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, connections) = (listener.local_addr().unwrap().port(), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(refuse(BufReader::new(client), answer));
        }
    });
    (port, connections)
}

async fn refuse(mut client: BufReader<TcpStream>, answer: &str) -> Option<()> {
    loop {
        for _word in 0..length(&mut client).await? {
            let mut word = vec![0; length(&mut client).await? + 2];
            client.read_exact(&mut word).await.ok()?;
        }
        client.write_all(answer.as_bytes()).await.ok()?;
    }
}

async fn length(client: &mut BufReader<TcpStream>) -> Option<usize> {
    let mut line = String::new();
    client.read_line(&mut line).await.ok()?;
    line.get(1..)?.trim().parse().ok()
}

#[tokio::test]
async fn refusal_is_temporary_and_its_connection_is_not_kept() {
    let rows = REFUSALS.into_iter().flat_map(|answer| [(answer, ""), (answer, "/1")]);
    join_all(rows.map(async |(answer, number)| {
        let database = Database::new().await;
        let (proxy, url) = proxy_before(&database.url);
        let inbox = database.inbox_with(RedisInbox::builder(), &(url + number)).await;
        let inbox = inbox.with_retry(RetryPolicy::never());
        assert!(database.process(&inbox, "before").await.is_ok());
        proxy.redirect(refuser(answer).await.0);
        proxy.cut();
        for result in [
            database.process(&inbox, "a").await.map(drop),
            inbox.probe().await,
            inbox.count_pending().await.map(drop),
        ] {
            let error = result.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{answer}: {error}");
        }
        proxy.redirect(address(&database.url).1);
        let outcome = database.process(&inbox, "a").await;
        assert!(matches!(outcome, Ok(Outcome::Processed(()))), "{answer}: {outcome:?}");
    }))
    .await;
}

/// Imitates the server, because protected mode never rejects a local client.
#[tokio::test]
async fn protected_mode_is_no_outage() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let _ = client
                .write_all(b"-DENIED Redis is running in protected mode\r\n")
                .await;
        }
    });
    for url in [format!("redis://{address}"), format!("redis://user:secret@{address}/1")] {
        let error = RedisInbox::connect(url.as_str()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
        assert!(error.to_string().contains("give the server a password"), "{error}");
    }
}

#[tokio::test]
async fn unsupported_protocol_is_no_outage() {
    let (port, _) = refuser("-NOPROTO unsupported protocol version\r\n").await;
    let url = format!("redis://127.0.0.1:{port}?protocol=resp3");
    let error = RedisInbox::connect(url.as_str()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
}

#[tokio::test]
async fn consumer_waits_behind_a_proxy_that_refuses() {
    join_all(REFUSALS.map(async |answer| {
        let database = Database::new().await;
        let (proxy, url) = proxy_before(&database.url);
        let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
        let (port, connections) = refuser(answer).await;
        let (broker, is_first_run) = (MemoryBroker::new(), AtomicBool::new(true));
        broker.publish("orders", "a", "");
        let consumer = Consumer::new(broker.clone(), inbox)
            .attempts(1)
            .until(async move { broker.drained().await });
        let run = consumer.run(async |tx: &mut RedisTx, _: &Message| {
            if is_first_run.swap(false, Ordering::Relaxed) {
                proxy.redirect(port);
                proxy.cut();
            }
            tx.pipe().incr(database.effect("a"), 1);
            Ok::<_, BoxError>(())
        });
        let repair = async {
            WAIT.eventually("refusals", async || connections.load(Ordering::Relaxed) >= 8)
                .await;
            proxy.redirect(address(&database.url).1);
            Ok(())
        };
        let (counts, ()) = tokio::try_join!(run, repair).unwrap();
        assert_eq!([counts.processed, counts.failed], [1, 0], "{answer}");
        assert_eq!(database.count_effects("a").await, 1);
    }))
    .await;
}

/// The proxy loses its own connection after it has sent the commit.
#[tokio::test]
async fn unknown_error_for_a_commit_leaves_its_outcome_open() {
    for reply in ["-ERR upstream is gone\r\n", "+the upstream is gone\r\n"] {
        let database = Database::new().await;
        let (proxy, url) = proxy_before(&database.url);
        let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
        proxy.replace_in_answers(b"*4\r\n$-1\r\n:1\r\n+OK\r\n$-1\r\n".into(), reply.into());
        let error = database.process(&inbox.with_retry(RetryPolicy::never()), "a").await;
        let error = error.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        assert_eq!(database.count_effects("a").await, 1);
    }
}

/// Like a variant with `#[error(transparent)]`: the wrapped error is not among its causes.
#[derive(Debug)]
struct Transparent(Error);

impl fmt::Display for Transparent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for Transparent {}

#[tokio::test]
async fn rollback_reports_only_a_temporary_failure_of_a_query() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
    for (query, cuts, reported) in [
        (cmd("EVAL").arg(("return {err='LOADING wait'}", 0)).take(), false, true),
        (cmd("GET").arg("a").take(), true, true),
        (cmd("GET"), false, false),
    ] {
        let mut tx = inbox.store().begin().await.unwrap();
        assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
        if cuts {
            proxy.cut();
        }
        let error = tx.query::<()>(&query).await.unwrap_err();
        let kind = inbox.store().rollback(tx).await.err().map(|error| error.kind());
        assert_eq!(kind, reported.then_some(ErrorKind::Unavailable), "{error}");
    }
}

#[tokio::test]
async fn broken_connection_behind_a_transparent_error_costs_no_attempt() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
    let (broker, is_first_run) = (MemoryBroker::new(), AtomicBool::new(true));
    broker.publish("orders", "a", "");
    let consumer = Consumer::new(broker.clone(), inbox)
        .attempts(1)
        .until(async move { broker.drained().await });
    let run = consumer.run(async |tx: &mut RedisTx, _: &Message| {
        if is_first_run.swap(false, Ordering::Relaxed) {
            proxy.cut();
        }
        tx.watch(database.effect("a")).await.map_err(Transparent)
    });
    let counts = run.await.unwrap();
    assert_eq!([counts.processed, counts.failed], [1, 0]);
}
