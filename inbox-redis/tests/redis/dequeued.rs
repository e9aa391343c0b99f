//! Commits of dequeued messages, which the broker will not deliver again.

use std::time::Duration;

use futures_util::FutureExt;
use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{
    BoxError, Delivery, ErrorKind, Inbox, Message, NewMessage, Outcome, Pending, PendingState, Timer, Transactions,
};
use inbox_redis::redis::{Client, cmd};
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::{Fault, Redis};
use inbox_test_support::OneMessage;
use tokio::sync::oneshot;

use crate::{Database, WAIT, id, proxy_before, while_dropping};

const MINUTE: Duration = Duration::from_secs(60);
const CATCHES_AN_ERROR: &str = "redis.call('INCR', KEYS[1]) redis.pcall('LPUSH', KEYS[1], 1)";

/// Enqueues `a`, `b` and `next`, which has the ordering key of `a`. Returns a transaction that has settled the first
/// two, and written the answer of `a`.
async fn settle_two(inbox: &Inbox<RedisInbox>) -> RedisTx {
    let store = inbox.store();
    let mut tx = store.begin().await.unwrap();
    for (name, key) in [("a", "one"), ("b", "two"), ("next", "one")] {
        let message = NewMessage::new(name, name).unwrap().ordering_key(key);
        let _ = inbox.enqueue(&mut tx, message).await.unwrap();
    }
    store.commit(tx).await.unwrap();
    let taken = store.take(inbox.group(), 2, MINUTE).await.unwrap();
    let leases: Vec<_> = taken.iter().map(|taken| taken.message.lease()).collect();
    let mut tx = store.begin().await.unwrap();
    let states = store.settle_batch(&mut tx, inbox.group(), &leases).await.unwrap();
    assert_eq!(states, [Some(PendingState::Running); 2]);
    inbox.write_answer(&mut tx, id("a"), b"paid").await.unwrap();
    tx
}

async fn assert_processed(database: &Database) {
    let inbox = &database.inbox;
    for name in ["a", "b"] {
        assert_eq!(inbox.find_pending(id(name)).await.unwrap(), None);
        assert!(matches!(database.process(inbox, name).await, Ok(Outcome::Duplicate(_))));
    }
    assert_eq!(database.count_effects("a").await, 1);
    assert_eq!(inbox.find_answer(id("a")).await.unwrap().unwrap(), b"paid");
    assert_eq!(inbox.find_answer(id("b")).await.unwrap(), None);
    let due = inbox.store().take(inbox.group(), 9, MINUTE).await.unwrap();
    assert!(due.iter().map(|due| due.message.id).eq([id("next")]), "{due:?}");
}

/// The client never learns that a command has failed, just as if it had crashed.
#[tokio::test]
async fn failed_command_makes_dead_letters_if_the_reply_is_lost() {
    let database = Database::new().await;
    let (inbox, store) = (&database.inbox, database.inbox.store());
    let (proxy, url) = proxy_before(&database.url);
    let crashed = database.inbox_with(RedisInbox::builder(), &url).await;
    let mut tx = settle_two(&crashed).await;
    tx.pipe().incr(database.effect("a"), 1).lpush(database.effect("a"), 1);
    proxy.disturb(Fault::LoseAnswer);
    let error = crashed.store().commit(tx).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");

    WAIT.eventually("the commit", async || database.count_effects("a").await == 1)
        .await;
    for name in ["a", "b"] {
        let dead = inbox.find_pending(id(name)).await.unwrap().unwrap();
        assert!(dead.state == PendingState::Dead && dead.may_have_effects(), "{dead:?}");
        assert_eq!(dead.message.payload, name.as_bytes());
    }
    assert_eq!(inbox.find_answer(id("a")).await.unwrap(), None);
    assert!(store.take(inbox.group(), 9, MINUTE).await.unwrap().is_empty());

    assert!(store.retry(&inbox.key(id("a"))).await.unwrap());
    let retried = store.take(inbox.group(), 1, MINUTE).await.unwrap().remove(0);
    let delivery = Delivery::new(id("a")).with_lease(retried.message.token);
    let outcome = inbox.process(delivery, async |tx| {
        tx.pipe().incr(database.effect("a"), 1);
        Ok::<_, BoxError>(())
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
    assert_eq!(inbox.find_pending(id("a")).await.unwrap(), None);
    assert_eq!(database.count_effects("a").await, 2);
}

#[tokio::test]
async fn lost_reply_alone_makes_no_dead_letter() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let crashed = database.inbox_with(RedisInbox::builder(), &url).await;
    let mut tx = settle_two(&crashed).await;
    tx.pipe().incr(database.effect("a"), 1);
    proxy.disturb(Fault::LoseAnswer);
    let error = crashed.store().commit(tx).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    WAIT.eventually("the commit", async || database.count_effects("a").await == 1)
        .await;
    assert_processed(&database).await;
}

/// While a slow script runs, the server rejects other clients' commands, and counts those errors too.
#[tokio::test]
async fn errors_of_other_clients_make_no_dead_letter() {
    const UNTIL_REJECTED: &str = "repeat until redis.call('INFO', 'errorstats'):find('errorstat_BUSY')";
    let server = Redis::start(&[&Redis::DURABLE[..], &["--lua-time-limit", "10"]].concat());
    let database = Database::on(&server.url()).await;
    let (proxy, url) = proxy_before(&database.url);
    let crashed = database.inbox_with(RedisInbox::builder(), &url).await;
    let mut tx = settle_two(&crashed).await;
    tx.pipe().incr(database.effect("a"), 1);
    tx.pipe().cmd("EVAL").arg((UNTIL_REJECTED, 0));
    let client = Client::open(server.url()).unwrap();
    let mut other = client.get_multiplexed_async_connection().await.unwrap();
    let rejection = async { while cmd("PING").exec_async(&mut other).await.is_ok() {} };
    proxy.disturb(Fault::LoseAnswer);
    let (committed, ()) = tokio::join!(crashed.store().commit(tx), rejection);
    assert_eq!(committed.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_processed(&database).await;
}

#[tokio::test]
async fn successful_commit_is_one_request() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
    let mut tx = settle_two(&inbox).await;
    tx.pipe().incr(database.effect("a"), 1);
    proxy.requests();
    inbox.store().commit(tx).await.unwrap();
    let sent = proxy.requests().concat();
    assert!(sent.starts_with(b"*1\r\n$5\r\nMULTI\r\n") && sent.ends_with(b"\r\nEXEC\r\n"));
    assert_processed(&database).await;
}

#[tokio::test]
async fn error_that_a_script_catches_makes_no_dead_letter() {
    for (builder, expires) in [
        (RedisInbox::builder(), false),
        (RedisInbox::builder().retention(60 * MINUTE), true),
    ] {
        let database = Database::new().await;
        let inbox = database.inbox_with(builder, &database.url).await;
        let mut tx = settle_two(&inbox).await;
        tx.pipe().cmd("EVAL").arg((CATCHES_AN_ERROR, 1, database.effect("a")));
        inbox.store().commit(tx).await.unwrap();
        assert_processed(&database).await;
        for kind in ["", "answer:"] {
            let key = format!("{}:{kind}{}:group", database.prefix, id("a"));
            assert_eq!(database.run::<i64>(cmd("TTL").arg(key)).await > 0, expires);
        }
    }
}

#[tokio::test]
async fn caught_error_loses_and_repeats_nothing_if_its_dead_letters_cannot_be_deleted() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let inbox = database.inbox_with(RedisInbox::builder(), &url).await;
    let mut tx = settle_two(&inbox).await;
    tx.pipe().cmd("EVAL").arg((CATCHES_AN_ERROR, 1, database.effect("a")));
    let commit = while_dropping(&proxy, b"Deletes the dead letters", inbox.store().commit(tx));
    let error = commit.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");

    for name in ["a", "b"] {
        let dead = inbox.find_pending(id(name)).await.unwrap().unwrap();
        assert!(dead.state == PendingState::Dead && dead.may_have_effects(), "{dead:?}");
        assert_eq!(dead.message.payload, name.as_bytes());
        let redelivered = database.process(&inbox, name).await;
        assert!(matches!(redelivered, Ok(Outcome::Duplicate(_))), "{redelivered:?}");
    }
    assert!(inbox.store().take(inbox.group(), 9, MINUTE).await.unwrap().is_empty());
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn consumer_keeps_a_timer_with_a_failed_command_if_the_reply_is_lost() {
    let database = Database::new().await;
    let inbox = &database.inbox;
    let mut tx = inbox.store().begin().await.unwrap();
    let timer = Timer::new("reminder", "").unwrap().id("a");
    inbox.set_timer(&mut tx, timer).await.unwrap();
    inbox.store().commit(tx).await.unwrap();

    let (proxy, url) = proxy_before(&database.url);
    let behind_proxy = database.inbox_with(RedisInbox::builder(), &url).await;
    let (stop, stopped) = oneshot::channel::<()>();
    let consumer = Consumer::new(MemoryBroker::new(), behind_proxy).until(stopped.map(drop));
    let run = consumer.run(async |tx: &mut RedisTx, _: &Message| {
        tx.pipe().incr(database.effect("a"), 1).lpush(database.effect("a"), 1);
        proxy.disturb(Fault::LoseAnswer);
        Ok::<_, BoxError>(())
    });
    let observe = async {
        WAIT.eventually("the commit", async || database.count_effects("a").await > 0)
            .await;
        drop(stop);
    };
    let (counts, ()) = tokio::join!(Box::pin(run), observe);
    assert_eq!(counts.unwrap().processed, 0);
    let dead = inbox.list_pending(PendingState::Dead, None, 9).await.unwrap();
    assert!(matches!(&dead[..], [dead] if dead.may_have_effects()), "{dead:?}");
    assert_eq!(database.count_effects("a").await, 1);
}
