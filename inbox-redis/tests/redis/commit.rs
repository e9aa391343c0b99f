//! Commits with conflicts, lost connections and failing commands.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{
    AfterUpdate, BoxError, Delivery, Error, ErrorKind, Inbox, NewMessage, Outcome, Pending, PendingMessage,
    PendingState, Risk, Transactions, Update,
};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::{Fault, Redis};
use inbox_test_support::OneMessage;

use crate::lanes::{from_lane, park};
use crate::{Database, id, proxy_before};

const MINUTE: Duration = Duration::from_secs(60);

/// The client loses its connection during the commit. The server receives the commit only after another consumer has
/// claimed the message.
#[tokio::test]
async fn commit_that_arrives_late_changes_nothing() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let slow = database.inbox_with(RedisInbox::builder(), &url).await;
    for committed in [true, false] {
        let message = format!("message {committed}");
        let mut late = slow.store().begin().await.unwrap();
        assert!(slow.try_claim(&mut late, id(&message)).await.unwrap().is_new());
        late.pipe().incr(database.effect(&message), 1);
        proxy.disturb(Fault::Delay);
        let error = slow.store().commit(late).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");

        let mut other = database.inbox.store().begin().await.unwrap();
        assert!(
            database
                .inbox
                .try_claim(&mut other, id(&message))
                .await
                .unwrap()
                .is_new()
        );
        other.pipe().incr(database.effect(&message), 1);
        if committed {
            database.inbox.store().commit(other).await.unwrap();
            proxy.deliver();
        } else {
            proxy.deliver();
            let error = database.inbox.store().commit(other).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
        }
        assert_eq!(database.count_effects(&message).await, 1);
        assert!(matches!(
            database.process(&database.inbox, &message).await,
            Ok(Outcome::Duplicate(_))
        ));
    }
}

#[tokio::test]
async fn commit_with_a_lost_reply_is_found_by_the_next_attempt() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
    let outcome = inbox.process(id("a"), async |tx| {
        tx.pipe().incr(database.effect("a"), 1);
        proxy.disturb(Fault::LoseAnswer);
        Ok::<_, BoxError>(())
    });
    assert!(matches!(outcome.await, Ok(Outcome::Duplicate(_))));
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn change_of_a_watched_key_runs_the_handler_again() {
    let database = Database::new().await;
    let stock = database.effect("stock");
    database.run_words(&format!("SET {stock} 1")).await;
    let runs = AtomicU32::new(0);
    let outcome = database.inbox.process(id("a"), async |tx| {
        tx.watch(&stock).await?;
        let left: u64 = tx.query(cmd("GET").arg(&stock)).await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            database.run_words(&format!("SET {stock} 5")).await;
        }
        tx.pipe().set(&stock, left - 1);
        Ok::<_, inbox_core::Error>(left)
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(5));
    assert_eq!(database.count_effects("stock").await, 4);
}

#[tokio::test]
async fn rejected_command_stops_the_whole_transaction() {
    let database = Database::new().await;
    for command in ["SET only-a-key", "EXEC", "select 1"] {
        let outcome = database.inbox.process(id("a"), async |tx| {
            let mut words = command.split(' ');
            tx.pipe().incr(database.effect("a"), 1);
            tx.pipe().cmd(words.next().unwrap()).arg(words.collect::<Vec<_>>());
            Ok::<_, BoxError>(())
        });
        let error = outcome.await.unwrap_err();
        assert!(
            error.to_string().contains(command.split(' ').next().unwrap()),
            "{error}"
        );
        assert!(!error.is_retryable());
    }
    assert_eq!(database.count_effects("a").await, 0);
    assert!(database.inbox.find(id("a")).await.unwrap().is_none());
}

/// Processes a message with two commands. The second one fails when Redis runs it.
async fn push_to_a_string(database: &Database, inbox: &Inbox<RedisInbox>) -> Error {
    let outcome = inbox.process(id("a"), async |tx| {
        tx.pipe()
            .set(database.effect("text"), "text")
            .lpush(database.effect("text"), 1);
        Ok::<_, BoxError>(())
    });
    outcome.await.unwrap_err()
}

/// Queues a payment, and a command that fails when Redis runs it.
#[allow(clippy::unnecessary_wraps, reason = "it is a handler")]
fn pay_and_fail(database: &Database, tx: &mut RedisTx) -> Result<&'static str, BoxError> {
    tx.pipe().incr(database.effect("a"), 1).lpush(database.effect("a"), 1);
    Ok("paid")
}

#[tokio::test]
async fn retries_do_not_repeat_the_commands_beside_a_failed_one() {
    let database = Database::new().await;
    let pay = async |tx: &mut RedisTx| pay_and_fail(&database, tx);
    let delivery = id("a").with_payload("payment");
    let error = database.inbox.process_with_answer(delivery, pay).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Handler, "{error}");
    assert!(error.to_string().contains("LPUSH"), "{error}");
    let other_process = database.inbox_with(RedisInbox::builder(), &database.url).await;
    for inbox in [&database.inbox, &other_process, &other_process, &database.inbox] {
        let error = inbox.process_with_answer(delivery, pay).await.unwrap_err();
        assert!(error.may_have_effects(), "{error}");
    }
    assert_eq!(database.count_effects("a").await, 1);
    assert_eq!(database.inbox.find_answer(id("a")).await.unwrap(), None);

    assert!(database.inbox.forget(id("a")).await.unwrap());
    let outcome = database.process(&database.inbox, "a").await;
    assert!(matches!(outcome, Ok(Outcome::Processed(()))), "{outcome:?}");
}

/// The client never learns that a command has failed, just as if it had crashed.
#[tokio::test]
async fn failed_command_is_neither_repeated_nor_hidden_if_the_reply_is_lost() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let crashed = database.inbox_with(RedisInbox::builder(), &url).await;
    let mut tx = crashed.store().begin().await.unwrap();
    for message in ["a", "b"] {
        assert!(crashed.try_claim(&mut tx, id(message)).await.unwrap().is_new());
    }
    pay_and_fail(&database, &mut tx).unwrap();
    proxy.disturb(Fault::LoseAnswer);
    let error = crashed.store().commit(tx).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");

    for message in ["a", "b"] {
        let redelivery = database.process(&database.inbox, message).await;
        assert!(redelivery.unwrap_err().may_have_effects());
    }
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn error_that_a_script_catches_is_no_failure() {
    const SCRIPT: &str = "redis.call('INCR', KEYS[1]) redis.pcall('LPUSH', KEYS[1], 1)";
    let database = Database::new().await;
    let outcome = database.inbox.process(id("a"), async |tx| {
        tx.pipe().cmd("EVAL").arg((SCRIPT, 1, database.effect("a")));
        Ok::<_, Error>(())
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
    let redelivery = database.process(&database.inbox, "a").await;
    assert!(matches!(redelivery, Ok(Outcome::Duplicate(_))), "{redelivery:?}");
    assert_eq!(database.count_effects("a").await, 1);
}

/// The HTTP layer replaces the reservation of a `PUT` with the response in this way.
#[tokio::test]
async fn failed_commit_does_not_replace_the_answer_of_an_earlier_record() {
    let database = Database::new().await;
    let inbox = &database.inbox;
    let reserve = inbox.process(id("a"), async |tx| inbox.write_answer(tx, id("a"), b"running").await);
    assert_eq!(reserve.await.unwrap(), Outcome::Processed(()));
    let respond = inbox.process(id("successor"), async |tx| {
        pay_and_fail(&database, tx).unwrap();
        inbox.write_answer(tx, id("a"), b"paid").await
    });
    assert!(respond.await.unwrap_err().may_have_effects());
    assert_eq!(inbox.find_answer(id("a")).await.unwrap().unwrap(), b"running");
}

#[tokio::test]
async fn failed_commit_does_not_replace_an_answer_if_the_reply_is_lost() {
    let database = Database::new().await;
    let inbox = &database.inbox;
    let reserve = inbox.process(id("a"), async |tx| inbox.write_answer(tx, id("a"), b"running").await);
    assert_eq!(reserve.await.unwrap(), Outcome::Processed(()));
    let (proxy, url) = proxy_before(&database.url);
    let crashed = database.inbox_with(RedisInbox::builder(), &url).await;
    let mut tx = crashed.store().begin().await.unwrap();
    assert!(crashed.try_claim(&mut tx, id("successor")).await.unwrap().is_new());
    pay_and_fail(&database, &mut tx).unwrap();
    crashed.write_answer(&mut tx, id("a"), b"paid").await.unwrap();
    proxy.disturb(Fault::LoseAnswer);
    let error = crashed.store().commit(tx).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");

    let redelivery = database.process(inbox, "successor").await;
    assert!(redelivery.unwrap_err().may_have_effects());
    assert_eq!(inbox.find_answer(id("a")).await.unwrap().unwrap(), b"running");
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn answer_is_replaced_despite_an_error_that_a_script_catches() {
    const SCRIPT: &str = "redis.call('INCR', KEYS[1]) redis.pcall('LPUSH', KEYS[1], 1)";
    let database = Database::new().await;
    let inbox = &database.inbox;
    let reserve = inbox.process(id("a"), async |tx| inbox.write_answer(tx, id("a"), b"running").await);
    assert_eq!(reserve.await.unwrap(), Outcome::Processed(()));
    let respond = inbox.process(id("successor"), async |tx| {
        tx.pipe().cmd("EVAL").arg((SCRIPT, 1, database.effect("a")));
        inbox.write_answer(tx, id("a"), b"paid").await
    });
    assert_eq!(respond.await.unwrap(), Outcome::Processed(()));
    assert_eq!(inbox.find_answer(id("a")).await.unwrap().unwrap(), b"paid");
}

#[tokio::test]
async fn server_without_info_commits_and_reports_failed_commands() {
    let without = ["--rename-command", "INFO", ""];
    let server = Redis::start(&[&Redis::DURABLE[..], &without].concat());
    let accepting = RedisInbox::builder().accept_risk(Risk::NonAtomicCommit);
    let database = Database::with(accepting, &server.url()).await;
    let inbox = &database.inbox;
    assert_eq!(database.process(inbox, "b").await.unwrap(), Outcome::Processed(()));
    assert!(matches!(database.process(inbox, "b").await, Ok(Outcome::Duplicate(_))));
    assert_eq!(database.count_effects("b").await, 1);

    let error = push_to_a_string(&database, inbox).await;
    assert!(error.to_string().contains("LPUSH"), "{error}");
    assert!(database.process(inbox, "a").await.unwrap_err().may_have_effects());
}

#[tokio::test]
async fn message_whose_only_command_failed_runs_again() {
    let database = Database::new().await;
    let (inbox, counter) = (&database.inbox, database.effect("a"));
    database.run_words(&format!("LPUSH {counter} 1")).await;
    for _delivery in 0..2 {
        let error = database.process(inbox, "a").await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Handler && !error.may_have_effects(),
            "{error}"
        );
    }
    database.run_words(&format!("DEL {counter}")).await;
    assert!(matches!(database.process(inbox, "a").await, Ok(Outcome::Processed(()))));
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn failed_script_or_an_enqueue_beside_a_failed_command_is_not_repeated() {
    const SCRIPT: &str = "redis.call('INCR', KEYS[1]) redis.call('LPUSH', KEYS[1], 1)";
    let database = Database::new().await;
    let inbox = &database.inbox;
    for delivery in 0..2 {
        let script = inbox.process(id("a"), async |tx| {
            tx.pipe().cmd("eval").arg((SCRIPT, 1, database.effect("a")));
            Ok::<_, Error>(())
        });
        assert!(script.await.unwrap_err().may_have_effects());
        let enqueue = inbox.process(id("b"), async |tx| {
            tx.pipe().lpush(database.effect("a"), 1);
            inbox
                .enqueue(tx, NewMessage::new(format!("mail {delivery}"), "")?)
                .await
        });
        assert!(enqueue.await.unwrap_err().may_have_effects());
    }
    assert_eq!(database.count_effects("a").await, 1);
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 1);
}

#[tokio::test]
async fn leased_work_is_not_repeated_after_a_failed_command() {
    let database = Database::new().await;
    let runs = AtomicU32::new(0);
    for _delivery in 0..3 {
        let work = async |_| Ok::<_, BoxError>(runs.fetch_add(1, Ordering::Relaxed));
        let pay = async |tx: &mut RedisTx, _: &u32| pay_and_fail(&database, tx);
        let outcome = database.inbox.process_leased(id("a"), MINUTE, work, pay).await;
        assert!(outcome.unwrap_err().may_have_effects());
    }
    assert_eq!((runs.into_inner(), database.count_effects("a").await), (1, 1));
}

/// The process could exit before it stores the failure itself.
#[tokio::test]
async fn dequeued_message_is_a_dead_letter_as_soon_as_a_command_has_failed() {
    let database = Database::new().await;
    let (inbox, store) = (&database.inbox, database.inbox.store());
    let mut tx = store.begin().await.unwrap();
    for message in ["a", "b"] {
        let message = NewMessage::new(message, "").unwrap().ordering_key("customer");
        let _ = inbox.enqueue(&mut tx, message).await.unwrap();
    }
    store.commit(tx).await.unwrap();
    let first = store.take(inbox.group(), 1, MINUTE).await.unwrap().remove(0);
    let (key, token) = (first.key(), first.message.token);
    let delivery = Delivery::new(key.id()).with_lease(token);
    let outcome = inbox.process(delivery, async |tx| pay_and_fail(&database, tx)).await;
    assert!(outcome.unwrap_err().may_have_effects());

    assert!(!store.fail(&key, token, "again", Some(Duration::ZERO)).await.unwrap());
    assert!(store.take(inbox.group(), 9, MINUTE).await.unwrap().is_empty());
    let dead = store.find_pending(&key).await.unwrap().unwrap();
    assert!(dead.state == PendingState::Dead && dead.may_have_effects(), "{dead:?}");

    // The holder of the lease decides, once, that the dead letter does not block its key.
    assert!(store.fail(&key, token, &dead.error, None).await.unwrap());
    assert!(!store.block(&key, token, &dead.error).await.unwrap());
    let next = store.take(inbox.group(), 9, MINUTE).await.unwrap();
    assert_eq!(next.iter().map(|next| next.message.id).collect::<Vec<_>>(), [id("b")]);
}

#[tokio::test]
async fn failed_command_keeps_the_lane_and_adds_to_the_notes() {
    const NOTES: &str = r#"{"source":"orders"}"#;
    let database = Database::new().await;
    let (inbox, store, group) = (&database.inbox, database.inbox.store(), database.inbox.group());
    park(inbox, &[("a", "high", None)]).await;
    let lease = store.take_batch(group, &from_lane("high")).await.unwrap().messages[0]
        .message
        .lease();
    let noted = |then| Update::new(lease, then).notes(NOTES);
    assert!(store.update_one(group, noted(AfterUpdate::KeepLease)).await.unwrap());
    let delivery = Delivery::new(lease.id).with_lease(lease.token);
    let outcome = inbox.process(delivery, async |tx| pay_and_fail(&database, tx)).await;
    assert!(outcome.unwrap_err().may_have_effects());

    let expected = [NOTES, PendingMessage::EFFECTS_NOTE].concat();
    for (then, is_valid) in [(AfterUpdate::KeepLease, false), (AfterUpdate::Dead, true)] {
        assert_eq!(store.update_one(group, noted(then)).await.unwrap(), is_valid);
        let dead = inbox.find_pending(id("a")).await.unwrap().unwrap();
        assert!(dead.may_have_effects(), "{dead:?}");
        assert_eq!((&*dead.lane, &dead.notes), ("high", &expected));
    }
}

#[tokio::test]
async fn message_that_is_marked_as_processed_is_a_duplicate() {
    let database = Database::new().await;
    let inbox = &database.inbox;
    assert!(push_to_a_string(&database, inbox).await.may_have_effects());
    let marked = inbox.store().mark_processed(inbox.group(), &[id("a").into()]).await;
    marked.unwrap();
    assert!(matches!(database.process(inbox, "a").await, Ok(Outcome::Duplicate(_))));
}

/// The message's record cannot be marked after the failure. In this test, the user lacks a privilege. In practice, the
/// server may be restarting.
#[tokio::test]
async fn message_with_a_failed_command_is_never_a_duplicate() {
    let database = Database::new().await;
    let user = &database.prefix;
    database
        .run_words(&format!("ACL SETUSER {user} on >secret ~* +@all -del"))
        .await;
    let url = database.url.replace("redis://", &format!("redis://{user}:secret@"));
    let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
    for _delivery in 0..2 {
        let error = push_to_a_string(&database, &inbox).await;
        assert!(error.to_string().contains("undo"), "{error}");
    }
    assert!(
        database.inbox.find(id("a")).await.unwrap().is_some(),
        "the record is still there"
    );

    database.run_words(&format!("ACL SETUSER {user} +del")).await;
    for inbox in [&inbox, &database.inbox] {
        assert!(database.process(inbox, "a").await.unwrap_err().may_have_effects());
    }
    assert_eq!(database.count_effects("a").await, 0);
}

#[tokio::test]
async fn process_batch_splits_batches_that_are_too_large_for_a_transaction() {
    let database = Database::new().await;
    let deliveries: Vec<Delivery> = (0..2_500).map(|number| id(&format!("{number}")).into()).collect();
    let mut tx = database.inbox.store().begin().await.unwrap();
    let error = database.inbox.try_claim_batch(&mut tx, &deliveries).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");

    let handler = async |tx: &mut RedisTx, new: &[&Delivery]| {
        tx.pipe().incr(database.effect("all"), new.len());
        Ok::<_, BoxError>(())
    };
    let outcomes = database
        .inbox
        .process_batch(&deliveries, |delivery| *delivery, handler)
        .await;
    assert!(
        outcomes
            .iter()
            .all(|outcome| matches!(outcome, Ok(Outcome::Processed(()))))
    );
    assert_eq!(database.count_effects("all").await, 2_500);
}

#[tokio::test]
async fn value_from_another_program_is_not_a_duplicate() {
    let database = Database::new().await;
    let key = database.inbox.store().key(database.inbox.group(), id("a"));
    database.run_words(&format!("SET {key} 1")).await;
    let error = database.process(&database.inbox, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema, "{error}");
}
