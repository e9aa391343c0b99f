//! Commits with conflicts, lost connections and failing commands.

use std::sync::atomic::{AtomicU32, Ordering};

use inbox_core::{BoxError, Delivery, Error, ErrorKind, Inbox, Outcome, Transactions};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::Fault;

use crate::{Database, id, proxy_before};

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

#[tokio::test]
async fn message_with_a_failed_command_is_new_again() {
    let database = Database::new().await;
    let error = push_to_a_string(&database, &database.inbox).await;
    assert_eq!(error.kind(), ErrorKind::Handler, "{error}");
    assert!(error.to_string().contains("LPUSH"), "{error}");
    assert!(matches!(
        database.process(&database.inbox, "a").await,
        Ok(Outcome::Processed(()))
    ));
}

/// The message's record cannot be deleted after the failure. In this test, the user lacks the privilege. In practice,
/// the server may be restarting.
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
    assert!(matches!(
        database.process(&inbox, "a").await,
        Ok(Outcome::Processed(()))
    ));
    assert!(matches!(database.process(&inbox, "a").await, Ok(Outcome::Duplicate(_))));
    assert_eq!(database.count_effects("a").await, 1);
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
async fn record_expires_after_the_retention() {
    let database = Database::new().await;
    assert!(database.process(&database.inbox, "a").await.is_ok());
    let key = database.inbox.store().key(database.inbox.group(), id("a"));
    let left: u64 = database.run(cmd("TTL").arg(key)).await;
    let week = 7 * 24 * 60 * 60;
    assert!((week - 60..=week).contains(&left), "{left}");
}

#[tokio::test]
async fn value_from_another_program_is_not_a_duplicate() {
    let database = Database::new().await;
    let key = database.inbox.store().key(database.inbox.group(), id("a"));
    database.run_words(&format!("SET {key} 1")).await;
    let error = database.process(&database.inbox, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema, "{error}");
}
