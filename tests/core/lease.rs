//! Tests of work under a lease.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{
    Acquired, Delivery, Error, ErrorKind, Inbox, Lease, Message, MessageId, Outcome, Pending, PendingMessage,
    PendingState, Result, Transactions,
};
use inbox_test_support::OneMessage;

use crate::store::{Faulty, Step, Turn, Tx, attempts, bill, has_record, id, ids, inbox, is_duplicate, processed};

const LEASE: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn work_runs_once_and_its_result_reaches_the_handler() {
    let inbox = inbox();
    for delivery in 1..=2 {
        let work = async |lease: Lease| Ok::<_, &str>(lease.attempt);
        let handler = async |tx: &mut Tx, &attempt: &u32| bill(tx, id("m")).await.map(|()| attempt);
        let outcome = inbox.process_leased(id("m"), LEASE, work, handler).await.unwrap();
        match outcome {
            Outcome::Processed(attempt) => assert_eq!((attempt, delivery), (1, 1)),
            outcome => assert!(outcome.may_acknowledge() && delivery == 2, "{outcome:?}"),
        }
    }
    assert_eq!(processed(&inbox, &[id("m")]).await, 1);
    assert_eq!(
        inbox.store().memory.count_pending(inbox.group()).await.unwrap().leased,
        0
    );
}

#[tokio::test(start_paused = true)]
async fn only_one_consumer_at_a_time_works_on_a_message() {
    let (inbox, running) = (inbox(), AtomicU32::new(0));
    let process = || {
        let work = async |_: Lease| {
            assert_eq!(running.fetch_add(1, Ordering::Relaxed), 0);
            tokio::time::sleep(20 * LEASE).await;
            running.fetch_sub(1, Ordering::Relaxed);
            Ok::<_, &str>(())
        };
        inbox.process_leased(id("m"), LEASE, work, async |tx: &mut Tx, (): &()| {
            bill(tx, id("m")).await
        })
    };
    let other = async {
        tokio::time::sleep(15 * LEASE).await;
        let Outcome::InFlight(in_flight) = process().await.unwrap() else {
            panic!("not in flight");
        };
        assert!(in_flight.retry_after.unwrap() <= LEASE);
    };
    let (outcome, ()) = tokio::join!(process(), other);
    assert_eq!(outcome.unwrap(), Outcome::Processed(()));
    assert_eq!(processed(&inbox, &[id("m")]).await, 1);
}

#[tokio::test(start_paused = true)]
async fn lease_can_have_any_length() {
    let inbox = inbox();
    let work = async |_: Lease| {
        tokio::time::sleep(LEASE).await;
        Ok::<_, &str>(())
    };
    let handler = async |tx: &mut Tx, (): &()| bill(tx, id("m")).await;
    let outcome = inbox.process_leased(id("m"), Duration::MAX, work, handler).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed(()));
}

#[tokio::test(start_paused = true)]
async fn failed_and_dropped_work_can_restart_immediately() {
    let inbox = inbox();
    let handler = async |tx: &mut Tx, (): &()| bill(tx, id("m")).await;
    let fails = inbox.process_leased(id("m"), LEASE, async |_| Err::<(), _>("declined"), handler);
    assert_eq!(fails.await.unwrap_err().kind(), ErrorKind::Handler);
    let hangs = async |lease: Lease| -> Result<()> {
        assert_eq!(lease.attempt, 2);
        std::future::pending().await
    };
    let second = Duration::from_secs(1);
    let dropped = tokio::time::timeout(second, inbox.process_leased(id("m"), LEASE, hangs, handler)).await;
    assert!(dropped.is_err());
    tokio::time::sleep(second).await;
    let works = async |lease: Lease| {
        assert_eq!(lease.attempt, 2, "a dropped run does not count");
        Ok::<_, &str>(())
    };
    let outcome = inbox.process_leased(id("m"), LEASE, works, handler).await.unwrap();
    assert_eq!(outcome, Outcome::Processed(()));
}

#[tokio::test(start_paused = true)]
async fn call_dropped_in_its_transaction_can_restart_immediately() {
    let inbox = inbox();
    let work = async |_: Lease| Ok::<_, &str>(());
    let hangs = async |_: &mut Tx, (): &()| -> Result<()> { std::future::pending().await };
    let call = inbox.process_leased(id("m"), Duration::MAX, work, hangs);
    assert!(tokio::time::timeout(LEASE, call).await.is_err());
    tokio::time::sleep(Duration::from_secs(1)).await;
    let handler = async |tx: &mut Tx, (): &()| bill(tx, id("m")).await;
    let outcome = inbox.process_leased(id("m"), LEASE, work, handler).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed(()));
}

/// Another transaction has locked the lease, so the store cannot end it.
#[tokio::test(start_paused = true)]
async fn store_that_does_not_end_the_lease_does_not_delay_the_error_forever() {
    let inbox = inbox();
    let mut other = inbox.store().memory.begin().await.unwrap();
    let work = async |lease: Lease| {
        let (store, key) = (&inbox.store().memory, inbox.key(lease.id));
        store.settle(&mut other, &key, lease.token).await.unwrap();
        Err::<(), _>("declined")
    };
    let handler = async |tx: &mut Tx, (): &()| bill(tx, id("m")).await;
    let call = inbox.process_leased(id("m"), Duration::MAX, work, handler);
    let error = tokio::time::timeout(20 * LEASE, call).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Handler);
}

/// For example, because its process was frozen for longer than the lease.
#[tokio::test(start_paused = true)]
async fn consumer_that_lost_its_lease_cannot_commit() {
    let inbox = inbox();
    let work = async |_: Lease| {
        let (store, key) = (&inbox.store().memory, inbox.key(id("m")));
        store.advance_clock(2 * LEASE);
        store.acquire(&key, LEASE).await.map(drop)
    };
    let handler = async |tx: &mut Tx, (): &()| bill(tx, id("m")).await;
    let outcome = inbox.process_leased(id("m"), LEASE, work, handler).await.unwrap();
    assert!(matches!(outcome, Outcome::InFlight(_)), "{outcome:?}");
    assert_eq!(processed(&inbox, &[id("m")]).await, 0);
}

#[tokio::test(start_paused = true)]
async fn retried_transaction_does_not_repeat_the_work() {
    let (inbox, runs) = (inbox(), AtomicU32::new(0));
    inbox.store().next(
        Step::Commit,
        [Turn::Fails(ErrorKind::Conflict), Turn::Fails(ErrorKind::Unavailable)],
    );
    let work = async |_: Lease| Ok::<_, &str>(runs.fetch_add(1, Ordering::Relaxed));
    let handler = async |tx: &mut Tx, _: &u32| bill(tx, id("m")).await;
    let outcome = inbox.process_leased(id("m"), LEASE, work, handler).await.unwrap();
    assert_eq!((outcome, runs.into_inner()), (Outcome::Processed(()), 1));
}

/// The first attempt ends the lease, so the second one cannot get it.
#[tokio::test(start_paused = true)]
async fn leased_message_is_a_duplicate_after_a_commit_without_an_answer() {
    let inbox = inbox();
    let lost_answer = [Turn::SucceedsBut(ErrorKind::OutcomeUnknown)];
    inbox.store().next(Step::Commit, lost_answer);
    let work = async |_: Lease| Ok::<_, &str>(());
    let handler = async |tx: &mut Tx, (): &()| bill(tx, id("m")).await;
    let outcome = inbox.process_leased(id("m"), LEASE, work, handler).await;
    assert!(is_duplicate(&outcome), "{outcome:?}");

    let batch = ids(2);
    let mut leased = Vec::new();
    for id in &batch {
        let Acquired::Leased(lease) = inbox.store().memory.acquire(&inbox.key(*id), LEASE).await.unwrap() else {
            panic!("not leased");
        };
        leased.push(Delivery::new(*id).with_lease(lease.token));
    }
    inbox.store().next(Step::Commit, lost_answer);
    let handler = async |tx: &mut Tx, new: &[&Delivery]| {
        for delivery in new {
            bill(tx, delivery.id()).await?;
        }
        Ok::<_, Error>(())
    };
    let outcomes = inbox.process_batch(&leased, |delivery| *delivery, handler).await;
    assert!(outcomes.iter().all(is_duplicate), "{outcomes:?}");
    assert_eq!(processed(&inbox, &[batch[0], batch[1], id("m")]).await, 3);
}

/// Parks a message that is due, and leases it.
async fn park_and_take(inbox: &Inbox<Faulty>, id: MessageId) -> Delivery {
    let store = &inbox.store().memory;
    let mut tx = store.begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id).await.unwrap().is_new());
    let message = PendingMessage::new(inbox.group().clone(), Message::new(id, ""), PendingState::Waiting);
    assert!(store.park(&mut tx, &message, Duration::ZERO).await.unwrap());
    store.commit(tx).await.unwrap();
    let taken = store.take(inbox.group(), 1, LEASE).await.unwrap();
    Delivery::new(id).with_lease(taken[0].message.token)
}

/// The record of a pending message does not mean that the message is processed.
#[tokio::test(start_paused = true)]
async fn message_that_another_consumer_retries_is_no_duplicate() {
    let second = Duration::from_secs(1);
    let inbox = inbox().with_retry(attempts(2).with_pauses(second, second));
    let delivery = park_and_take(&inbox, id("m")).await;
    inbox
        .store()
        .next(Step::Commit, [Turn::Fails(ErrorKind::OutcomeUnknown)]);
    let other = async {
        tokio::time::sleep(second / 2).await;
        let store = &inbox.store().memory;
        store.advance_clock(2 * LEASE);
        assert_eq!(store.take(inbox.group(), 1, LEASE).await.unwrap().len(), 1);
    };
    let process = inbox.process(delivery, async |tx| bill(tx, id("m")).await);
    let (outcome, ()) = tokio::join!(process, other);
    assert!(matches!(outcome, Ok(Outcome::InFlight(_))), "{outcome:?}");
    assert!(has_record(&inbox, id("m")).await && inbox.store().memory.state(Vec::is_empty));
}
