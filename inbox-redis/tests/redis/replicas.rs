//! Nobody acts on what the replica lacks. The target `replicated` tests that for claims and answers.

use std::time::Duration;

use inbox_core::{
    Acquired, AfterUpdate, ErrorKind, Inbox, NewMessage, Pending, PendingMessage, PendingState, Result, Transactions,
    Update,
};
use inbox_redis::{RedisInbox, WaitFor};
use inbox_test_servers::Redis;
use inbox_test_support::OneMessage;

use crate::lanes::{from_lane, park};
use crate::{WAIT, id};

const LEASE: Duration = Duration::from_secs(600);

/// The replica stays connected, but applies nothing.
const STALL: &str = "CLIENT PAUSE 600000 WRITE";

async fn open(server: &Redis) -> Inbox<RedisInbox> {
    Inbox::new(RedisInbox::connect(server.url()).await.unwrap(), "group").unwrap()
}

/// Returns a primary, its replica, and an inbox that waits for it.
async fn replicated(within: Duration) -> (Redis, Redis, Inbox<RedisInbox>) {
    let primary = Redis::start(&[&Redis::DURABLE[..], &["--repl-diskless-sync-delay", "0"]].concat());
    let replica = Redis::start(&Redis::DURABLE);
    replica.run(&format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    let builder = RedisInbox::builder().wait_for(WaitFor::Replicas { count: 1, within });
    let inbox = Inbox::new(builder.connect(primary.url()).await.unwrap(), "group").unwrap();
    WAIT.eventually("the replica follows", async || inbox.probe().await.is_ok())
        .await;
    (primary, replica, inbox)
}

async fn enqueue(inbox: &Inbox<RedisInbox>, name: &str) -> Result<()> {
    let mut tx = inbox.store().begin().await?;
    let _ = inbox.enqueue(&mut tx, NewMessage::new(name, "")?).await?;
    inbox.store().commit(tx).await
}

async fn take(inbox: &Inbox<RedisInbox>) -> Result<Vec<PendingMessage>> {
    inbox.store().take(inbox.group(), 10, LEASE).await
}

#[tokio::test]
async fn unconfirmed_take_returns_nothing_and_changes_nothing() {
    let (primary, replica, inbox) = replicated(Duration::from_millis(100)).await;
    let direct = open(&primary).await;
    enqueue(&direct, "interrupted").await.unwrap();
    direct.store().take(direct.group(), 1, Duration::ZERO).await.unwrap();
    replica.run(STALL);
    assert_eq!(
        enqueue(&inbox, "new").await.unwrap_err().kind(),
        ErrorKind::OutcomeUnknown
    );
    assert_eq!(enqueue(&inbox, "new").await.unwrap_err().kind(), ErrorKind::Unavailable);

    let stored = async |name| {
        let pending = inbox.find_pending(id(name)).await.unwrap().unwrap();
        (pending.state, pending.message.attempt, pending.available_at)
    };
    let before = [stored("interrupted").await, stored("new").await];
    for _ in 0..3 {
        assert_eq!(take(&inbox).await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!([stored("interrupted").await, stored("new").await], before);
    }

    replica.run("CLIENT UNPAUSE");
    let taken = WAIT.find(async || take(&inbox).await.ok()).await;
    let taken: Vec<_> = taken.iter().map(|one| (one.state, one.message.attempt)).collect();
    assert_eq!(taken, [(PendingState::Running, 0), (PendingState::Waiting, 0)]);
}

#[tokio::test]
async fn unconfirmed_take_returns_a_message_to_its_lane() {
    let (primary, replica, inbox) = replicated(Duration::from_millis(100)).await;
    park(&open(&primary).await, &[("a", "high", None)]).await;
    let (store, group) = (inbox.store(), inbox.group());
    replica.run(STALL);
    let taken = store.take_batch(group, &from_lane("high")).await;
    assert_eq!(taken.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(store.lanes(group, None, 9).await.unwrap(), ["high"]);

    replica.run("CLIENT UNPAUSE");
    let taken = WAIT.find(async || store.take_batch(group, &from_lane("high")).await.ok());
    assert_eq!(taken.await.messages[0].state, PendingState::Waiting);
}

/// A consumer records the start of an effect with an update.
#[tokio::test]
async fn update_succeeds_only_when_the_replica_has_it() {
    let (primary, replica, inbox) = replicated(Duration::from_millis(100)).await;
    let direct = open(&primary).await;
    enqueue(&direct, "a").await.unwrap();
    let lease = take(&direct).await.unwrap()[0].message.lease();
    let start = Update::new(lease, AfterUpdate::KeepLease).attempts(1);
    let update = async || inbox.store().update_one(inbox.group(), start.clone()).await;
    replica.run(STALL);
    assert_eq!(update().await.unwrap_err().kind(), ErrorKind::Unavailable);

    replica.run("CLIENT UNPAUSE");
    assert!(WAIT.find(async || update().await.ok()).await);
    assert_eq!(
        replica.run(&format!("HGET inbox:pending:{}:group attempts", id("a"))),
        "1"
    );
}

#[tokio::test]
async fn refused_undo_of_a_take_is_repeated() {
    let (primary, replica, inbox) = replicated(LEASE).await;
    enqueue(&inbox, "a").await.unwrap();
    replica.run(STALL);
    let refuse = async {
        let is_waiting = async || primary.run("INFO clients").contains("blocked_clients:1");
        WAIT.eventually("the take waits", is_waiting).await;
        primary.run("CONFIG SET min-replicas-to-write 2");
        primary.run("CLIENT KILL TYPE normal");
    };
    let (taken, ()) = tokio::join!(take(&inbox), refuse);
    assert_eq!(taken.unwrap_err().kind(), ErrorKind::Unavailable);

    primary.run("CONFIG SET min-replicas-to-write 0");
    replica.run("CLIENT UNPAUSE");
    assert_eq!(take(&inbox).await.unwrap()[0].state, PendingState::Waiting);
}

#[tokio::test]
async fn unconfirmed_lease_costs_no_attempt() {
    let (_primary, replica, inbox) = replicated(Duration::from_millis(100)).await;
    let acquire = async || inbox.store().acquire(&inbox.key(id("a")), LEASE).await;
    replica.run(STALL);
    assert_eq!(acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    replica.run("CLIENT UNPAUSE");
    let acquired = WAIT.find(async || acquire().await.ok()).await;
    assert!(
        matches!(acquired, Acquired::Leased(lease) if lease.attempt == 1),
        "{acquired:?}"
    );
}

#[tokio::test]
async fn second_cancel_does_not_trust_an_unconfirmed_one() {
    let (primary, replica, inbox) = replicated(Duration::from_millis(100)).await;
    enqueue(&open(&primary).await, "a").await.unwrap();
    let cancel = async || {
        let mut tx = inbox.store().begin().await?;
        inbox.store().replace(&mut tx, &inbox.key(id("a")), None).await?;
        inbox.store().commit(tx).await
    };
    replica.run(STALL);
    assert_eq!(cancel().await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(cancel().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn take_is_one_request_without_replicas_or_without_messages() {
    let (primary, _replica, waiting) = replicated(LEASE).await;
    let direct = open(&primary).await;
    // This loads the script.
    take(&direct).await.unwrap();
    enqueue(&direct, "a").await.unwrap();
    for (inbox, due) in [(direct, 1), (waiting, 0)] {
        primary.run("CONFIG RESETSTAT");
        assert_eq!(take(&inbox).await.unwrap().len(), due);
        let calls = primary.run("INFO commandstats");
        assert!(calls.contains("cmdstat_evalsha:calls=1,"), "{calls}");
        for command in ["wait", "set", "eval"] {
            assert!(!calls.contains(&format!("cmdstat_{command}:")), "{calls}");
        }
    }
}
