//! What only `MemoryInbox` does: queued changes, wait policies, and detection of deadlocks.

use std::pin::pin;
use std::time::Duration;

use inbox_core::{
    Claim, ConsumerGroup, Error, ErrorKind, Inbox, InboxStore, MemoryInbox, Result, Transactions, WaitPolicy,
};
use tokio::time::Instant;

use crate::store::{Ledger, Tx, bill, drop_after, id};

type Store = MemoryInbox<Ledger>;

fn store() -> Store {
    MemoryInbox::with_state(Ledger::new())
}

async fn claim(store: &Store, tx: &mut Tx, name: &str) -> Result<Claim> {
    let group = ConsumerGroup::new("billing")?;
    store.try_claim(tx, &group, id(name).into()).await
}

/// Begins a transaction and claims a message in it.
async fn claimed(store: &Store, name: &str) -> Tx {
    let mut tx = store.begin().await.unwrap();
    assert!(claim(store, &mut tx, name).await.unwrap().is_new());
    tx
}

#[tokio::test]
async fn effects_happen_at_the_commit_in_order() {
    let store = store();
    let (mut first, mut second) = (store.begin().await.unwrap(), store.begin().await.unwrap());
    first.apply(|ledger| ledger.push(id("a1")));
    second.apply(|ledger| ledger.push(id("b1")));
    first.apply(|ledger| ledger.push(id("a2")));
    assert!(store.state(Vec::is_empty));
    store.commit(second).await.unwrap();
    store.commit(first).await.unwrap();
    assert_eq!(store.state(Clone::clone), ["b1", "a1", "a2"].map(id));
}

#[tokio::test(start_paused = true)]
async fn the_wait_policy_decides_how_long_a_claim_waits() {
    let (store, second) = (store(), Duration::from_secs(1));
    let first = claimed(&store, "m").await;
    for (policy, waited) in [
        (WaitPolicy::DontWait, Duration::ZERO),
        (WaitPolicy::AtMost(second), second),
    ] {
        let store = store.clone().with_wait(policy);
        let mut tx = store.begin().await.unwrap();
        let start = Instant::now();
        assert!(claim(&store, &mut tx, "m").await.unwrap().is_in_flight());
        assert_eq!(start.elapsed().as_secs(), waited.as_secs());
        assert!(
            claim(&store, &mut tx, "n").await.unwrap().is_new(),
            "the transaction is still usable"
        );
    }
    let mut tx = store.begin().await.unwrap();
    let mut waiting = pin!(claim(&store, &mut tx, "m"));
    tokio::time::timeout(Duration::from_secs(3600), &mut waiting)
        .await
        .unwrap_err();
    store.commit(first).await.unwrap();
    assert!(waiting.await.unwrap().is_duplicate());
}

#[tokio::test]
async fn a_transaction_of_another_store_is_refused() {
    let mut tx = store().begin().await.unwrap();
    let error = claim(&store(), &mut tx, "m").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert_eq!(store().commit(tx).await.unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test(start_paused = true)]
async fn a_cycle_of_waiting_transactions_is_a_conflict() {
    let store = store();
    let (mut a, mut b, mut c) = (
        claimed(&store, "a").await,
        claimed(&store, "b").await,
        claimed(&store, "c").await,
    );
    let mut a_waits = pin!(claim(&store, &mut a, "b"));
    assert!(drop_after(1, &mut a_waits).await.is_none());
    let mut b_waits = pin!(claim(&store, &mut b, "c"));
    assert!(drop_after(1, &mut b_waits).await.is_none());
    assert_eq!(
        claim(&store, &mut c, "a").await.unwrap_err().kind(),
        ErrorKind::Conflict
    );
    drop(c);
    assert!(b_waits.await.unwrap().is_new());
}

#[tokio::test(start_paused = true)]
async fn a_dropped_claim_no_longer_waits() {
    let store = store();
    let (mut a, mut b) = (claimed(&store, "a").await, claimed(&store, "b").await);
    assert!(drop_after(1, claim(&store, &mut b, "a")).await.is_none());
    let mut a_waits = pin!(claim(&store, &mut a, "b"));
    assert!(drop_after(1, &mut a_waits).await.is_none(), "no deadlock");
    drop(b);
    assert!(a_waits.await.unwrap().is_new());
}

/// Each handler also claims the message of the other one.
#[tokio::test(start_paused = true)]
async fn deadlocked_handlers_succeed_after_a_retry() {
    let inbox = Inbox::new(store(), "billing").unwrap();
    let process = async |own, other| {
        let handler = async |tx: &mut Tx| {
            bill(tx, id(own)).await?;
            if !inbox.is_duplicate(tx, id(other)).await? {
                bill(tx, id(other)).await?;
            }
            Ok::<_, Error>(())
        };
        inbox.process(id(own), handler).await.unwrap()
    };
    let (one, other) = tokio::join!(process("a", "b"), process("b", "a"));
    assert!(one.may_acknowledge() && other.may_acknowledge());
    assert_eq!(inbox.store().state(Vec::len), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn one_of_many_concurrent_consumers_processes_a_message() {
    let inbox = Inbox::new(store(), "billing").unwrap();
    let tasks = (0..200).map(|number| {
        let (inbox, id) = (inbox.clone(), id(&format!("{}", number % 10)));
        tokio::spawn(async move { inbox.process(id, async |tx| bill(tx, id).await).await })
    });
    for task in tasks.collect::<Vec<_>>() {
        assert!(task.await.unwrap().unwrap().may_acknowledge());
    }
    assert_eq!(inbox.store().state(Vec::len), 10);
}
