//! Tests with Sentinel, Redis Cluster and Valkey.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod cluster;
mod conformance;
mod load;
mod sentinel;
mod waiting;

use std::time::Duration;

use inbox_core::{Checkpoints, ConsumerGroup, Inbox, MessageId, NewMessage, Pending, Result, Transactions, Upkeep};
use inbox_redis::redis::{Cmd, FromRedisValue};
use inbox_redis::{RedisInbox, Shards};
use inbox_test_servers::unique_name;

/// Sets up an inbox that only one test uses.
async fn connect(url: &str, shards: usize) -> Shards {
    let builder = RedisInbox::builder().prefix(format!("{{{}}}:inbox", unique_name()));
    let servers = url.parse().unwrap();
    let shards = patiently(|| builder.clone().connect_shards(&servers, shards)).await;
    patiently(|| shards.setup()).await;
    shards
}

async fn query<T: FromRedisValue>(store: &RedisInbox, command: &Cmd) -> T {
    let query = async || {
        let mut tx = store.begin().await?;
        let reply = tx.query(command).await?;
        store.rollback(tx).await.map(|()| reply)
    };
    patiently(query).await
}

async fn timeline(store: &RedisInbox) -> String {
    let group = ConsumerGroup::new("group").unwrap();
    patiently(|| store.read_checkpoints(&group, "")).await.timeline
}

/// Listens as a consumer does, and waits until an enqueued message wakes it.
async fn assert_wakes(store: &RedisInbox) {
    let inbox = Inbox::new(store.clone(), unique_name()).unwrap();
    let calls = tokio::sync::watch::Sender::new(0);
    let wake = || calls.send_modify(|calls| *calls += 1);
    let enqueue = async || {
        let mut tx = store.begin().await?;
        let _ = inbox.enqueue(&mut tx, NewMessage::new(unique_name(), "")?).await?;
        store.commit(tx).await
    };
    let is_woken = async {
        calls.subscribe().wait_for(|calls| *calls > 0).await.unwrap();
        patiently(enqueue).await;
        calls.subscribe().wait_for(|calls| *calls > 1).await.unwrap();
    };
    tokio::select! {
        () = patiently(|| store.listen(inbox.group(), &wake)) => panic!("the store does not listen"),
        woken = tokio::time::timeout(Duration::from_secs(120), is_woken) => woken.unwrap(),
    }
}

/// Repeats a call while its errors are temporary, as a consumer does.
async fn patiently<T, F: Future<Output = Result<T>>>(call: impl Fn() -> F) -> T {
    let start = std::time::Instant::now();
    loop {
        match call().await {
            Ok(value) => return value,
            Err(error) => assert!(error.is_retryable() && start.elapsed().as_secs() < 120, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn id(message: &str) -> MessageId {
    MessageId::new(message).unwrap()
}
