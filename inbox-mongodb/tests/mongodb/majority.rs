//! Nothing is acknowledged that only the primary has.

use std::time::Duration;

use inbox_core::{
    Acquired, Checkpoints, Claim, ErrorKind, Inbox, InboxStore, Key, NewMessage, Outcome, Pending, PendingState,
    RetryPolicy, Take, Transactions, Upkeep,
};
use inbox_mongodb::MongoInbox;
use inbox_test_servers::MongoDbReplicaSet;
use inbox_test_support::OneMessage;

use crate::place::{HOUR, HasRun, Place, WAIT, id, open, process, write_effect};

#[tokio::test(flavor = "multi_thread")]
async fn commit_that_a_failover_undoes_was_never_a_duplicate() {
    let mut servers = MongoDbReplicaSet::start();
    let place = Place::at(servers.url("shop")).await;
    let patient = place.inbox().await;
    let _ = process(&patient, "durable").await.unwrap();
    let timeline = async || patient.store().read_checkpoints(patient.group(), "").await;
    let before = timeline().await.unwrap();

    // The store must not follow this write concern.
    let store = MongoInbox::builder(open(&format!("{}?w=1", place.url)).await);
    let store = store.longest_wait(Duration::from_millis(100)).build().unwrap();
    let inbox = Inbox::new(store.clone(), "billing")
        .unwrap()
        .with_retry(RetryPolicy::never());
    let key = |name| Key::new(inbox.group().clone(), id(name));
    servers.stop_replication();

    let mut tx = store.begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
    write_effect(&mut tx, "a").await.unwrap();
    store.write_answer(&mut tx, &key("a"), b"yes").await.unwrap();
    assert_eq!(store.commit(tx).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    WAIT.eventually("the primary has it", async || place.counts().await == (2, 2))
        .await;

    assert!(matches!(process(&inbox, "a").await.unwrap(), Outcome::InFlight(_)));
    assert!(matches!(
        process(&inbox, "durable").await.unwrap(),
        Outcome::Duplicate(_)
    ));
    assert_eq!(store.find(&key("a")).await.unwrap(), None);
    assert_eq!(store.find_answer(&key("a")).await.unwrap(), None);
    for name in ["a", "new"] {
        let acquired = store.acquire(&key(name), HOUR).await;
        assert!(
            !matches!(acquired, Ok(Acquired::Duplicate(_) | Acquired::Leased(_))),
            "{acquired:?}"
        );
    }

    let batch = [id("a").into(), id("durable").into()];
    let message = || NewMessage::new("a", "").unwrap();
    let is_as_expected = |claims: Vec<inbox_core::Result<Claim>>| {
        matches!(claims[..], [Ok(Claim::InFlight(_)), Ok(Claim::Duplicate(_))])
    };
    let mut tx = store.begin().await.unwrap();
    assert!(is_as_expected(inbox.try_claim_batch(&mut tx, &batch).await.unwrap()));
    assert_eq!(
        inbox.enqueue(&mut tx, message()).await.unwrap_err().kind(),
        ErrorKind::InFlight
    );
    drop(tx);
    let mut session = place.database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    assert!(is_as_expected(
        patient.try_claim_batch(&mut session, &batch).await.unwrap()
    ));
    assert_eq!(
        patient.enqueue(&mut session, message()).await.unwrap_err().kind(),
        ErrorKind::InFlight
    );

    servers.kill(servers.primary());
    servers.resume_replication();
    servers.elect();
    WAIT.eventually("it is new again", async || {
        process(&patient, "a").await.is_ok_and(|done| done.has_run())
    })
    .await;
    assert_eq!(place.counts().await, (2, 2));

    assert_ne!(timeline().await.unwrap().timeline, before.timeline);
    let swap = patient
        .store()
        .swap_checkpoint(patient.group(), before.swap("a", Some("1")));
    assert!(!swap.await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_that_no_majority_has_confirmed_costs_no_attempt() {
    let servers = MongoDbReplicaSet::start();
    let place = Place::at(servers.url("shop")).await;
    let inbox = place.inbox().await;
    let enqueue = async |store: &MongoInbox, name: &str| {
        let mut tx = store.begin().await.unwrap();
        let _ = inbox
            .enqueue(&mut tx, NewMessage::new(name, "").unwrap())
            .await
            .unwrap();
        store.commit(tx).await
    };
    enqueue(inbox.store(), "interrupted").await.unwrap();
    inbox.store().take(inbox.group(), 1, Duration::ZERO).await.unwrap();
    enqueue(inbox.store(), "waiting").await.unwrap();

    let hasty = MongoInbox::builder(place.database.clone()).longest_wait(Duration::from_millis(100));
    let hasty = hasty.build().unwrap();
    let key = inbox.key(id("leased"));
    let take = Take::new(10, HOUR);
    servers.stop_replication();
    enqueue(&hasty, "unconfirmed").await.unwrap_err();
    for _ in 0..2 {
        let taken = hasty.take_batch(inbox.group(), &take).await;
        assert_eq!(taken.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
        assert_eq!(
            hasty.acquire(&key, HOUR).await.unwrap_err().kind(),
            ErrorKind::OutcomeUnknown
        );
    }

    servers.resume_replication();
    let acquired = inbox.store().acquire(&key, HOUR).await.unwrap();
    assert!(matches!(acquired, Acquired::Leased(lease) if lease.attempt == 1));
    let taken = inbox.store().take_batch(inbox.group(), &take).await.unwrap().messages;
    let taken: Vec<_> = taken.iter().map(|one| (one.state, one.message.attempt)).collect();
    let waiting = (PendingState::Waiting, 0);
    assert_eq!(taken, [(PendingState::Running, 0), waiting, waiting]);
}
