//! Transactions that fail, that a handler ends, or that are left open.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{EarlyEnd, ErrorKind, Inbox, NewMessage, Outcome, RetryPolicy, Transactions, Upkeep};
use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb;
use inbox_mongodb::mongodb::bson::{Document, doc};
use inbox_test_servers::{MongoDb, unique_name};

use crate::place::{HasRun, Place, SINGLE, WAIT, assert_says, fail, id, open_transactions, process, write_effect};

#[tokio::test]
async fn write_conflict_runs_the_handler_again_even_if_it_hides_the_error() {
    let place = Place::new().await;
    let (inbox, accounts) = (place.inbox().await, place.collection("accounts"));
    accounts.insert_one(doc! { "_id": 1, "balance": 0 }).await.unwrap();
    let add = || doc! { "$inc": { "balance": 1 } };
    for reaction in ["returns", "replaces", "ignores"] {
        let runs = AtomicU32::new(0);
        let outcome = inbox.process(id(reaction), async |tx| {
            if runs.fetch_add(1, Ordering::SeqCst) == 0 {
                accounts.update_one(doc! {}, add()).await.unwrap();
            }
            match (tx.with(&accounts).update_one(doc! {}, add()).await, reaction) {
                (Err(error), "returns") => Err(inbox_core::BoxError::from(error)),
                (Err(_), "replaces") => Err("something is wrong".into()),
                _ => Ok(()),
            }
        });
        assert!(outcome.await.unwrap().has_run(), "{reaction}");
        assert_eq!(runs.into_inner(), 2, "{reaction}");
    }
    let account = accounts.find_one(doc! {}).await.unwrap().unwrap();
    assert_eq!(account.get_i32("balance"), Ok(6));
}

/// The guide names this exception. Only the text of the hidden error tells it from other failed writes.
#[tokio::test]
async fn write_conflict_in_the_session_is_found_only_among_the_causes_of_the_error() {
    let place = Place::new().await;
    let (inbox, accounts) = (place.inbox().await, place.collection("accounts"));
    let inbox = inbox.with_retry(RetryPolicy::never());
    accounts.insert_one(doc! { "_id": 1, "balance": 0 }).await.unwrap();
    let add = || accounts.update_one(doc! {}, doc! { "$inc": { "balance": 1 } });
    for (is_hidden, kind) in [(false, ErrorKind::Conflict), (true, ErrorKind::Handler)] {
        let outcome = inbox.process(id("a"), async |tx| {
            add().await.unwrap();
            let error = add().session(tx.session().await.unwrap()).await.unwrap_err();
            // This is all that `#[error(transparent)]` leaves of it.
            assert!(std::error::Error::source(&error).is_none());
            let text = error.to_string();
            Err::<(), inbox_core::BoxError>(if is_hidden { text.into() } else { error.into() })
        });
        assert_eq!(outcome.await.unwrap_err().kind(), kind);
    }
}

#[tokio::test]
async fn ignored_failure_of_a_write_stores_nothing_and_is_not_retried() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let outcome = inbox.process(id("a"), async |tx| {
        tx.collection("effects").insert_one(doc! { "_id": 1 }).await?;
        tx.collection("effects")
            .insert_one(doc! { "_id": 1 })
            .await
            .unwrap_err();
        Ok::<_, mongodb::error::Error>(())
    });
    let error = outcome.await.unwrap_err();
    assert_eq!(
        (error.kind(), error.early_end()),
        (ErrorKind::TransactionEnded, Some(EarlyEnd::RolledBack))
    );
    assert_says(error, &["upsert", "E11000"]);
    assert_eq!(place.counts().await, (0, 0));
}

#[tokio::test]
async fn handler_that_ends_the_transaction_is_reported_even_if_it_begins_another() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    for (commits, expected) in [(true, EarlyEnd::PartlyCommitted), (false, EarlyEnd::PartlyRolledBack)] {
        for (begins_again, succeeds) in [(false, false), (false, true), (true, false), (true, true)] {
            let name = format!("{commits} {begins_again} {succeeds}");
            let outcome = inbox.process(id(&name), async |tx| {
                let session = tx.session().await.unwrap();
                if commits {
                    session.commit_transaction().await.unwrap();
                } else {
                    session.abort_transaction().await.unwrap();
                }
                if begins_again {
                    session.start_transaction().await.unwrap();
                }
                assert_eq!(tx.session().await.is_ok(), begins_again);
                assert_eq!(write_effect(tx, &name).await.is_ok(), begins_again);
                if succeeds { Ok(()) } else { Err("it fails") }
            });
            let error = outcome.await.unwrap_err();
            assert_eq!(error.early_end(), Some(expected), "{name}: {error:#}");
            assert!(error.may_have_effects(), "{name}");
        }
    }
    assert_eq!(place.counts().await, (4, 0));
}

#[tokio::test]
async fn handler_can_use_the_session() {
    let place = Place::new().await;
    let (inbox, effects) = (place.inbox().await, place.collection("effects"));
    let outcome = inbox.process(id("a"), async |tx| {
        effects.insert_one(doc! {}).session(tx.session().await?).await
    });
    assert!(outcome.await.unwrap().has_run());
    assert_eq!(place.counts().await, (1, 1));
}

#[tokio::test]
async fn failed_write_is_the_failure_of_its_handler() {
    let place = Place::new().await;
    let (inbox, effects) = (place.inbox().await, place.collection("effects"));
    for with_session in [false, true] {
        let twice = [doc! { "_id": 1 }, doc! { "_id": 1 }];
        let outcome = inbox.process(id("a"), async |tx| {
            if with_session {
                effects.insert_many(&twice).session(tx.session().await?).await
            } else {
                tx.with(&effects).insert_many(&twice).await
            }
        });
        assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::Handler);
    }
}

#[tokio::test]
async fn cancelled_enqueue_is_not_committed() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let mut tx = inbox.store().begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
    let enqueue = inbox.enqueue(&mut tx, NewMessage::new("b", "").unwrap());
    assert!(futures_util::FutureExt::now_or_never(enqueue).is_none());
    assert!(inbox.store().commit(tx).await.unwrap_err().is_retryable());
    assert_eq!(place.counts().await, (0, 0));
}

#[tokio::test]
async fn callers_session_can_neither_write_nor_commit_after_a_cancelled_enqueue() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let (inbox, effects) = (place.inbox().await, place.collection("effects"));
    let mut session = place.database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    effects.insert_one(doc! {}).session(&mut session).await.unwrap();

    // The server holds the claim while its future is dropped.
    let hold = doc! { "failCommands": ["update"], "blockConnection": true, "blockTimeMS": 1_500 };
    let hold = doc! { "configureFailPoint": "failCommand", "mode": { "times": 1 }, "data": hold };
    let entered = place.admin(hold).await.unwrap().get_i32("count").unwrap();
    let is_held = doc! { "waitForFailPoint": "failCommand", "timesEntered": entered + 1, "maxTimeMS": 45_000 };
    let enqueue = async { inbox.enqueue(&mut session, NewMessage::new("a", "").unwrap()).await };
    tokio::select! {
        answer = enqueue => panic!("{answer:?}"),
        answer = place.admin(is_held) => drop(answer.unwrap()),
    }
    effects.insert_one(doc! {}).session(&mut session).await.unwrap_err();
    assert_says(
        inbox.try_claim(&mut session, id("b")).await.unwrap_err(),
        &["new session"],
    );
    session.commit_transaction().await.unwrap_err();
    WAIT.eventually("the abort", async || open_transactions(&place).await == 0)
        .await;
    assert_eq!(place.counts().await, (0, 0));
}

#[tokio::test]
async fn callers_session_cannot_commit_after_the_network_has_failed_between_record_and_message() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await;
    let mut session = place.database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();

    let cut = doc! { "failCommands": ["insert"], "closeConnection": true };
    let cut = doc! { "configureFailPoint": "failCommand", "mode": { "times": 1 }, "data": cut };
    place.admin(cut).await.unwrap();
    let enqueued = inbox.enqueue(&mut session, NewMessage::new("a", "").unwrap()).await;
    session.commit_transaction().await.unwrap_err();
    assert_says(enqueued.unwrap_err(), &["aborted", "run it again"]);
    WAIT.eventually("the abort", async || open_transactions(&place).await == 0)
        .await;
    assert_eq!(place.counts().await, (0, 0));
}

#[tokio::test]
#[ignore = "waits until the server aborts a transaction, which takes up to 90 seconds"]
async fn transaction_that_outlasts_its_lifetime_is_not_retried() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await.with_time_limit(crate::place::HOUR);
    let slow = inbox.process(id("slow"), async |tx| {
        while open_transactions(&place).await > 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        write_effect(tx, "slow").await
    });
    let error = slow.await.unwrap_err();
    assert_eq!(
        (error.kind(), error.early_end()),
        (ErrorKind::TransactionEnded, Some(EarlyEnd::RolledBack))
    );
    assert_says(error, &["60", "slow work"]);
}

#[tokio::test]
async fn collection_has_all_its_operations_in_the_transaction() {
    let place = Place::new().await;
    let store = place.inbox().await.store().clone();
    let mut tx = store.begin().await.unwrap();
    let mut effects = tx.collection::<Document>("effects");
    let (all, set) = (Document::new, |n: i32| doc! { "$set": { "n": n } });
    effects
        .insert_many([1, 2, 3].map(|id| doc! { "_id": id }))
        .await
        .unwrap();
    effects.upsert_one(doc! { "_id": 4 }, set(0)).await.unwrap();
    assert_eq!(effects.update_many(all(), set(1)).await.unwrap().modified_count, 4);
    effects.replace_one(doc! { "_id": 1 }, doc! { "n": 5 }).await.unwrap();
    let before = effects.find_one_and_update(doc! { "_id": 1 }, set(6)).await.unwrap();
    assert_eq!(before, Some(doc! { "_id": 1, "n": 5 }));
    effects.delete_one(doc! { "_id": 2 }).await.unwrap();
    assert_eq!(effects.count_documents(all()).await.unwrap(), 3);
    assert_eq!(effects.delete_many(doc! { "n": 1 }).await.unwrap().deleted_count, 2);
    let left = [doc! { "_id": 1, "n": 6 }];
    assert_eq!(effects.find(all()).await.unwrap(), left);
    assert_eq!(effects.aggregate([]).await.unwrap(), left);
    assert_eq!(effects.find_one(all()).await.unwrap().as_slice(), left);
    store.rollback(tx).await.unwrap();
    assert_eq!(place.counts().await, (0, 0));
}

#[tokio::test]
async fn claim_gives_up_waiting_for_another_transaction() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let mut tx = inbox.store().begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());

    let hasty = MongoInbox::builder(place.database.clone()).longest_wait(Duration::from_millis(20));
    let hasty = Inbox::new(hasty.build().unwrap(), "billing").unwrap();
    let error = process(&hasty.with_retry(RetryPolicy::never()), "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Busy, "{error:#}");
}

#[tokio::test]
async fn message_that_fits_no_document_is_refused_before_its_claim() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let mut tx = inbox.store().begin().await.unwrap();
    let error = inbox
        .enqueue(&mut tx, NewMessage::new("a", vec![0; 15 << 20]).unwrap())
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert_says(error, &["document", "reference"]);
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(place.counts().await, (0, 0));
}

/// These cases change or count things of a whole server.
#[tokio::test]
async fn interrupted_transactions_leave_no_locks_and_no_second_effect() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await;

    // The server holds the command while its future is dropped.
    for command in ["update", "insert", "commitTransaction"] {
        let hold = doc! { "failCommands": [command], "blockConnection": true, "blockTimeMS": 1_500 };
        let hold = doc! { "configureFailPoint": "failCommand", "mode": { "times": 1 }, "data": hold };
        let entered = place.admin(hold).await.unwrap();
        let entered = entered.get_i32("count").unwrap();
        let is_held = doc! { "waitForFailPoint": "failCommand", "timesEntered": entered + 1, "maxTimeMS": 45_000 };
        tokio::select! {
            _ = Box::pin(process(&inbox, command)) => {}
            answer = place.admin(is_held) => drop(answer.unwrap()),
        }
        // Another client, because the next transaction of the same session would also end the old one.
        let other = Inbox::new(MongoInbox::connect(&place.url).await.unwrap(), "billing").unwrap();
        WAIT.eventually(command, async || {
            process(&other, command).await.is_ok_and(|done| done.may_acknowledge())
        })
        .await;
        WAIT.eventually("all have ended", async || open_transactions(&place).await == 0)
            .await;
    }
    assert_eq!(place.counts().await, (3, 3));

    // The driver repeats a commit once.
    let once = inbox.clone().with_retry(RetryPolicy::never());
    let shutdown = doc! { "writeConcernError": { "code": 91, "errmsg": "shutting down" } };
    for (name, how, stored) in [
        ("lost", doc! { "closeConnection": true }, 3),
        ("unconfirmed", shutdown, 5),
    ] {
        fail(&place, "commitTransaction", 2, how).await;
        assert_eq!(
            process(&once, name).await.unwrap_err().kind(),
            ErrorKind::OutcomeUnknown
        );
        place
            .admin(doc! { "configureFailPoint": "failCommand", "mode": "off" })
            .await
            .unwrap();
        WAIT.eventually("it has ended", async || open_transactions(&place).await == 0)
            .await;
        assert_eq!(place.counts().await, (stored, stored));
        WAIT.eventually(name, async || process(&inbox, name).await.unwrap().may_acknowledge())
            .await;
    }
    assert_eq!(place.counts().await, (5, 5));

    place
        .admin(doc! { "setParameter": 1, "transactionLifetimeLimitSeconds": 1 })
        .await
        .unwrap();
    let slow = once.process(id("slow"), async |tx| {
        WAIT.eventually("the server aborts it", async || open_transactions(&place).await == 0)
            .await;
        write_effect(tx, "slow").await
    });
    assert_says(slow.await.unwrap_err(), &["transactionLifetimeLimitSeconds is 1"]);
    assert_eq!(place.counts().await, (5, 5));
}

#[tokio::test]
async fn transaction_reads_from_the_primary_whatever_the_url_prefers() {
    let url = format!(
        "{}?readPreference=secondary&readConcernLevel=snapshot",
        SINGLE.url(&unique_name())
    );
    let inbox = Inbox::new(MongoInbox::connect(&url).await.unwrap(), "billing").unwrap();
    inbox.setup().await.unwrap();
    assert!(process(&inbox, "a").await.unwrap().has_run());
    assert!(matches!(process(&inbox, "a").await.unwrap(), Outcome::Duplicate(_)));
    assert_eq!(inbox.store().check().await.unwrap().findings(), []);
}
