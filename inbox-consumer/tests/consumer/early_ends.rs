//! Tests with handlers that end their transaction.

use std::sync::Mutex;
use std::time::Duration;

use inbox_core::{BoxError, EarlyEnd, ErrorKind, Inbox, Message, MessageId, PendingState};
use inbox_test_support::{OneMessage, Wait};

use crate::store::{Commit, Setup, Store, Tx, handle, write};

#[tokio::test(start_paused = true)]
async fn early_commit_affects_only_messages_whose_effects_are_uncertain() {
    for (end, dead) in [(EarlyEnd::Committed, 1), (EarlyEnd::PartlyCommitted, 3)] {
        let mut store = Store::new();
        store.early_end = Some(end);
        let setup = Setup::with(store);
        let names = ["0", "1", "commits", "3", "4", "5"];
        setup.publish(names);
        let counts = setup.consumer().batch(6).run(async |tx: &mut Tx, message: &Message| {
            write(tx, message);
            if message.payload == b"commits" {
                setup.store().commit_in_handler(tx).await;
                return Err("and then fails");
            }
            Ok(())
        });
        let counts = counts.await.unwrap();
        assert_eq!((counts.processed, counts.dead), (6 - dead, dead));
        assert_eq!(setup.pending().await.dead, dead);
        assert_eq!(setup.store().effects(), names);
    }
}

#[tokio::test(start_paused = true)]
async fn no_message_runs_twice_or_disappears_after_an_early_end() {
    // After the commit, `huge` has a record. The store cannot take it over, so it becomes a dead letter without a run.
    for (end, ran, dead) in [
        (EarlyEnd::Committed, "first ends last", ["ends", "huge"]),
        (EarlyEnd::PartlyRolledBack, "first ends huge last", ["first", "ends"]),
    ] {
        let mut store = Store::new();
        store.early_end = Some(end);
        let setup = Setup::with(store);
        setup.publish(["first", "ends", "huge", "last"]);
        let runs = Mutex::new(Vec::new());
        let counts = setup.consumer().batch(4).run(async |tx: &mut Tx, message: &Message| {
            runs.lock().unwrap().push(message.original_id.clone());
            match (&*message.payload, end) {
                (b"ends", EarlyEnd::Committed) => setup.store().commit_in_handler(tx).await,
                (b"ends", _) => setup.store().roll_back_in_handler(tx).await,
                _ => return Ok(()),
            }
            Err("and then fails")
        });
        let counts = counts.await.unwrap();
        assert_eq!(runs.lock().unwrap().join(" "), ran, "{end:?}");
        assert_eq!((counts.processed, counts.failed), (2, 2));
        for id in dead {
            assert!(setup.find(id).await.unwrap().may_have_effects(), "{id}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_is_too_large_to_park_does_not_run_again_after_a_rollback() {
    let mut store = Store::new();
    store.early_end = Some(EarlyEnd::PartlyRolledBack);
    let setup = Setup::with(store);
    setup.publish(["huge"]);
    let counts = setup.consumer().run(async |tx: &mut Tx, message: &Message| {
        assert_eq!(setup.deliveries(0), 1, "its effects would be repeated");
        setup.store().roll_back_in_handler(tx).await;
        write(tx, message);
        Err("and then fails")
    });
    assert_eq!(counts.await.unwrap().dead, 1);
    assert!(setup.find("huge").await.unwrap().may_have_effects());
}

#[tokio::test(start_paused = true)]
async fn unfinished_record_becomes_a_dead_letter_that_is_not_retried() {
    let setup = Setup::new();
    let id = MessageId::new("crashed").unwrap();
    let nothing = async |_: &mut Tx| Ok::<_, BoxError>(());
    let _ = setup.inbox.process(id, nothing).await.unwrap();
    setup.store().unfinished.lock().unwrap().push(id);
    assert!(setup.inbox.process(id, nothing).await.unwrap_err().may_have_effects());

    setup.publish(["one", "crashed", "two"]);
    let counts = setup.consumer().batch(3).run(handle).await.unwrap();
    assert_eq!((counts.processed, counts.dead), (2, 1));
    assert_eq!(setup.store().effects(), ["one", "two"]);

    let refusal = setup.inbox.retry_checked(id).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::InvalidInput);
    let dead = setup.find("crashed").await.unwrap();
    assert_eq!(
        (dead.state, &*dead.message.payload),
        (PendingState::Dead, &b"crashed"[..])
    );
}

#[tokio::test(start_paused = true)]
async fn both_batch_engines_flag_the_same_early_ends() {
    for (end, is_flagged) in [
        (EarlyEnd::RolledBack, false),
        (EarlyEnd::PartlyRolledBack, true),
        (EarlyEnd::Committed, true),
        (EarlyEnd::PartlyCommitted, true),
    ] {
        let mut store = Store::new();
        store.early_end = Some(end);
        let setup = Setup::with(store);
        let end_it = async |tx: &mut Tx| {
            if end.stores_claims() {
                setup.store().commit_in_handler(tx).await;
            } else {
                setup.store().roll_back_in_handler(tx).await;
            }
            Err::<(), _>("and then fails")
        };
        let ids = [MessageId::new("a").unwrap(), MessageId::new("b").unwrap()];
        let outcomes = setup
            .inbox
            .process_batch(&ids, |id| *id, async |tx, _| end_it(tx).await);
        for outcome in outcomes.await {
            assert_eq!(outcome.unwrap_err().may_have_effects(), is_flagged, "{end:?}");
        }
        setup.publish(["c", "d"]);
        let consumer = setup.consumer().batch(2).attempts(1);
        consumer.run_batches(async |tx, _| end_it(tx).await).await.unwrap();
        for id in ["c", "d"] {
            assert_eq!(setup.find(id).await.unwrap().may_have_effects(), is_flagged, "{end:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn message_runs_once_if_the_commit_of_its_rescue_has_no_answer() {
    for operator_retries in [false, true] {
        let mut store = Store::new();
        store.early_end = Some(EarlyEnd::Committed);
        let other = Inbox::new(store.memory.clone(), "billing").unwrap();
        let setup = Setup::with(store);
        setup.publish(["commits", "next"]);
        let run = setup.consumer().batch(2).run(async |tx: &mut Tx, message: &Message| {
            if message.payload == b"commits" {
                setup.store().commit_in_handler(tx).await;
                setup.store().next_commits([Commit::Succeeds, Commit::IsUnknown]);
                return Err("and then fails");
            }
            write(tx, message);
            Ok(())
        });
        let retry_elsewhere = async {
            if !operator_retries {
                return;
            }
            let dead = Wait::seconds(60)
                .every_millis(1)
                .find(async || setup.find("next").await)
                .await;
            assert!(other.retry_checked(dead.message.id).await.unwrap());
            let taken = other
                .store()
                .take(other.group(), 1, Duration::from_mins(1))
                .await
                .unwrap();
            let leased = taken[0].delivery().with_lease(taken[0].message.token);
            let outcome = other.process(leased, async |tx| {
                write(tx, &dead.message);
                Ok::<_, BoxError>(())
            });
            assert!(outcome.await.unwrap().may_acknowledge());
        };
        tokio::join!(run, retry_elsewhere).0.unwrap();
        assert_eq!(setup.store().effects(), ["next"]);
        let is_held_back = setup.find("next").await.is_some_and(|dead| dead.may_have_effects());
        assert_eq!(is_held_back, operator_retries);
    }
}
