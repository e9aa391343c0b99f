//! A primary and a replica whose roles the tests change by hand.

use std::time::Duration;

use inbox_core::{Claim, ErrorKind, Inbox, InboxStore, Pending, Result, Transactions};
use inbox_redis::{RedisInbox, RedisTx, WaitFor};
use inbox_test_servers::Redis;

use crate::{id, patiently};

fn follow(replica: &Redis, primary: &Redis) {
    replica.run(&format!("REPLICAOF 127.0.0.1 {}", primary.port()));
}

async fn claim(inbox: &Inbox<RedisInbox>) -> Result<(RedisTx, Claim)> {
    let mut tx = inbox.store().begin().await?;
    let claim = inbox.try_claim(&mut tx, id("a")).await?;
    tx.pipe().incr("effects", 1);
    Ok((tx, claim))
}

async fn open(server: &Redis, count: u32) -> Inbox<RedisInbox> {
    let within = Duration::from_millis(100);
    let store = RedisInbox::builder()
        .wait_for(WaitFor::Replicas { count, within })
        .connect(server.url());
    Inbox::new(store.await.unwrap(), "group").unwrap()
}

#[tokio::test]
async fn nothing_is_acknowledged_before_the_replica_has_the_record() {
    for start in [Redis::start, Redis::start_valkey] {
        let (primary, replica) = (start(&Redis::DURABLE), start(&Redis::DURABLE));
        follow(&replica, &primary);
        let inbox = open(&primary, 1).await;
        let (store, key) = (inbox.store(), inbox.key(id("a")));
        patiently(|| inbox.probe()).await;

        // The replica stays connected, but applies nothing.
        replica.run("CLIENT PAUSE 600000 WRITE");
        let (mut tx, _) = claim(&inbox).await.unwrap();
        store.write_answer(&mut tx, &key, b"answer").await.unwrap();
        assert_eq!(store.commit(tx).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
        for result in [
            claim(&inbox).await.map(drop),
            store.acquire(&key, Duration::ZERO).await.map(drop),
            store.find_answer(&key).await.map(drop),
            inbox.probe().await,
        ] {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
        }

        replica.run("CLIENT UNPAUSE");
        assert!(matches!(patiently(|| claim(&inbox)).await.1, Claim::Duplicate(_)));
        assert_eq!(replica.run("GET effects"), "1");
    }
}

/// While a consumer is frozen, its server loads the message's record with a full copy from another one.
#[tokio::test]
async fn transaction_does_not_survive_two_failovers() {
    let (first, second) = (Redis::start(&Redis::DURABLE), Redis::start(&Redis::DURABLE));
    let (frozen, other) = (open(&first, 0).await, open(&second, 0).await);
    frozen.setup().await.unwrap();
    let (late, _) = claim(&frozen).await.unwrap();
    other.store().commit(claim(&other).await.unwrap().0).await.unwrap();
    follow(&first, &second);
    let replicated = open(&second, 1).await;
    patiently(|| replicated.probe()).await;
    first.run("REPLICAOF NO ONE");

    assert!(frozen.store().commit(late).await.unwrap_err().is_retryable());
    assert_eq!(first.run("GET effects"), "1");
}
