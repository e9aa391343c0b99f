//! Tests with messages that fail or crash their process.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{BoxError, Error, ErrorKind, Message, MessageId, PendingState};
use tokio::time::Instant;

use crate::store::{Commit, DriverError, Setup, Store, Tx, handle, write};

#[tokio::test(start_paused = true)]
async fn failed_message_is_retried_from_the_store_and_becomes_a_dead_letter() {
    for batch in [1, 3] {
        let setup = Setup::new();
        setup.publish(["one", "bad", "two"]);
        let counts = setup.consumer().attempts(3).batch(batch).run(handle).await.unwrap();
        assert_eq!((counts.processed, counts.failed, counts.dead), (2, 3, 1), "{counts:?}");
        assert_eq!(setup.store().effects(), ["one", "two"]);
        assert_eq!(setup.deliveries(1), 1, "it was not returned to the broker");
        let dead = setup.find("bad").await.unwrap();
        assert_eq!((dead.state, dead.message.attempt), (PendingState::Dead, 3));
        assert!(dead.error.starts_with("test failure"), "{}", dead.error);
        assert_eq!(
            (&*dead.message.original_id, &*dead.message.payload),
            ("bad", &b"bad"[..])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn operators_retry_and_discard_dead_letters() {
    let setup = Setup::new();
    let is_fixed = std::sync::atomic::AtomicBool::new(false);
    let handler = async |tx: &mut Tx, message: &Message| {
        if is_fixed.load(Ordering::Relaxed) {
            write(tx, message);
            return Ok(());
        }
        Err("not yet")
    };
    setup.publish(["retried", "discarded"]);
    setup.consumer().attempts(2).run(handler).await.unwrap();
    assert_eq!(setup.pending().await.dead, 2);

    is_fixed.store(true, Ordering::Relaxed);
    assert!(
        setup
            .inbox
            .retry_checked(MessageId::new("retried").unwrap())
            .await
            .unwrap()
    );
    assert!(setup.inbox.discard(MessageId::new("discarded").unwrap()).await.unwrap());
    setup.publish(["retried", "discarded"]);
    let counts = setup.consumer().run(handler).await.unwrap();
    assert_eq!(
        (counts.processed, counts.duplicates),
        (1, 2),
        "redeliveries are duplicates: {counts:?}"
    );
    assert_eq!(setup.store().effects(), ["retried"]);
}

#[tokio::test(start_paused = true)]
async fn poison_panics_and_timeouts_fail_only_their_own_message() {
    for batch in [1, 5] {
        let setup = Setup::new();
        setup.publish(["poison", "panic", "hang", "drop", "good"]);
        let handler = async |tx: &mut Tx, message: &Message| {
            let _guard = (message.payload == b"drop").then(|| PanicsOnDrop);
            match &*message.payload {
                b"poison" => return Err(Error::poison("no amount")),
                b"panic" => panic!("test panic"),
                b"hang" | b"drop" => std::future::pending().await,
                _ => write(tx, message),
            }
            Ok(())
        };
        let consumer = setup.consumer().attempts(2).batch(batch);
        let counts = consumer.run(handler).await.unwrap();
        assert_eq!((counts.processed, counts.dead, counts.failed), (1, 4, 7), "{counts:?}");
        for (id, error) in [
            ("poison", "no amount"),
            ("panic", "test panic"),
            ("hang", "longer than 60s"),
        ] {
            let dead = setup.find(id).await.unwrap();
            assert!(dead.error.contains(error), "{id}: {}", dead.error);
        }
    }
}

/// Panics when it is dropped.
struct PanicsOnDrop;

impl Drop for PanicsOnDrop {
    fn drop(&mut self) {
        assert!(std::thread::panicking(), "panic during the drop");
    }
}

#[tokio::test(start_paused = true)]
async fn conflict_is_retried_immediately_and_does_not_count_as_an_attempt() {
    for batch in [1, 2] {
        let setup = Setup::new();
        setup.publish(["one", "two"]);
        let runs = AtomicU32::new(0);
        setup.store().next_commits([Commit::Fails(ErrorKind::Conflict)]);
        let handler = async |tx: &mut Tx, message: &Message| {
            if message.payload == b"two" && runs.fetch_add(1, Ordering::Relaxed) == 0 {
                return Err(DriverError(ErrorKind::Conflict));
            }
            write(tx, message);
            Ok(())
        };
        let counts = setup.consumer().batch(batch).run(handler).await.unwrap();
        assert_eq!((counts.processed, counts.failed), (2, 0), "{counts:?}");
    }
}

/// For example, because of a constraint that the database checks at the commit.
#[tokio::test(start_paused = true)]
async fn failed_commit_fails_the_message() {
    let setup = Setup::new();
    setup.publish(["one", "two"]);
    setup.store().next_commits([Commit::Fails(ErrorKind::Handler)]);
    let counts = setup.consumer().batch(2).run(handle).await.unwrap();
    assert_eq!(
        (counts.processed, counts.failed),
        (2, 0),
        "the messages succeed separately: {counts:?}"
    );

    setup.publish(["three"]);
    setup.store().next_commits([Commit::Fails(ErrorKind::Handler)]);
    let counts = setup.consumer().run(handle).await.unwrap();
    assert_eq!((counts.processed, counts.failed), (1, 1), "{counts:?}");
}

/// After a raw `COMMIT` in the handler, the record and some of the effects are committed.
#[tokio::test(start_paused = true)]
async fn message_whose_handler_commits_and_fails_becomes_a_dead_letter() {
    for batch in [1, 2] {
        let setup = Setup::new();
        setup.publish(["good", "commits"]);
        let store = setup.store().clone();
        let counts = setup
            .consumer()
            .batch(batch)
            .run(async |tx: &mut Tx, message: &Message| {
                write(tx, message);
                if message.payload == b"commits" {
                    store.commit_in_handler(tx).await;
                    return Err("and then fails");
                }
                Ok(())
            });
        let counts = counts.await.unwrap();
        assert!(counts.dead >= 1, "{counts:?}");
        let dead = setup.find("commits").await.unwrap();
        assert_eq!(dead.state, PendingState::Dead);
        assert!(dead.error.contains("ended the transaction"), "{}", dead.error);
        let good = setup.find("good").await.map(|good| good.state);
        let is_done = setup
            .store()
            .effects()
            .iter()
            .filter(|effect| *effect == "good")
            .count()
            == 1;
        assert!(
            is_done && (good.is_none() || good == Some(PendingState::Dead)),
            "{good:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn thousands_of_failing_messages_do_not_block_others() {
    let setup = Setup::new();
    setup.publish((0..2_000).map(|n| format!("bad {n}")));
    setup.publish((0..5).map(|n| format!("good {n}")));
    let start = Instant::now();
    let effects = setup.store().clone();
    let good = async move {
        while effects.effects().len() < 5 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let counts = setup.consumer().until(good).run(handle).await.unwrap();
    assert_eq!(counts.processed, 5);
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    assert!(
        setup.broker.unacknowledged() <= 1,
        "failed messages do not wait at the broker"
    );
}

/// Runs a consumer until a message kills it, and returns `true` if that happens.
async fn run_until_killed(setup: &Setup, batch: usize) -> bool {
    let (killed, mut is_killed) = tokio::sync::mpsc::channel(1);
    let handler = async move |tx: &mut Tx, message: &Message| {
        if message.payload == b"kills" {
            let _ = killed.send(()).await;
            std::future::pending::<()>().await;
        }
        write(tx, message);
        Ok::<_, BoxError>(())
    };
    tokio::select! {
        biased;
        _ = is_killed.recv() => {
            // After `kill -9`, a process releases no leases.
            setup.store().set_down(true);
            true
        }
        counts = setup.consumer().attempts(3).batch(batch).run(handler) => {
            counts.unwrap();
            false
        }
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_crashes_its_process_becomes_a_dead_letter_and_others_are_processed() {
    for batch in [1, 10] {
        let setup = Setup::new();
        setup.publish(["one", "two", "kills", "three", "four"]);
        let mut crashes = 0;
        while run_until_killed(&setup, batch).await {
            crashes += 1;
            assert!(crashes < 20, "the message still crashes its process");
            tokio::time::sleep(Duration::from_secs(60)).await;
            setup.store().set_down(false);
        }
        let mut effects = setup.store().effects();
        effects.sort();
        assert_eq!(effects, ["four", "one", "three", "two"]);
        let dead = setup.find("kills").await.unwrap();
        assert_eq!(dead.state, PendingState::Dead);
        assert!(dead.error.contains("did not finish"), "{}", dead.error);
        assert_eq!(setup.pending().await.dead, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn store_without_pending_messages_returns_failed_messages_to_the_broker() {
    let setup = Setup::with(Store::without_pending());
    setup.publish(["one", "fails 15 times", "two"]);
    let counts = setup
        .consumer()
        .attempts(3)
        .batch(3)
        .run(async |tx: &mut Tx, message: &Message| {
            if message.payload.starts_with(b"fails") && message.attempt <= 15 {
                return Err("not yet");
            }
            write(tx, message);
            Ok(())
        });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.failed, counts.dead), (3, 15, 0), "{counts:?}");
    assert_eq!(setup.deliveries(1), 16);
}

#[tokio::test(start_paused = true)]
async fn message_that_cannot_be_parked_is_retried_from_the_broker() {
    let setup = Setup::new();
    setup.publish(["huge", "one", "two"]);
    let runs = AtomicU32::new(0);
    let counts = setup.consumer().batch(3).run(async |tx: &mut Tx, message: &Message| {
        write(tx, message);
        if message.payload == b"huge" && runs.fetch_add(1, Ordering::Relaxed) < 5 {
            Err("not yet")
        } else {
            Ok(())
        }
    });
    assert!(counts.await.unwrap().not_stored >= 5);
    assert_eq!(setup.store().effects(), ["one", "two", "huge"]);
}
