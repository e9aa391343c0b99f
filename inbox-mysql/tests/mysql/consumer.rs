//! A `Consumer` on this store, with handlers that fail in ways that are special to MySQL.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::FutureExt;
use inbox_consumer::{Consumer, IdSource, MemoryBroker};
use inbox_core::{Inbox, PendingState};
use inbox_mysql::{MySqlInbox, sqlx};
use inbox_test_support::eventually;
use sqlx::raw_sql;
use tokio::sync::oneshot;

use crate::database::{Database, Server, process, write_effect};
use crate::early_ends::{lose_deadlock, with_accounts};
use crate::messages::HOUR;

/// Returns a broker with messages whose ids and payloads are the numbers below `count`.
pub(crate) fn broker(count: usize) -> MemoryBroker {
    let broker = MemoryBroker::with_ack_deadline(HOUR);
    for number in 0..count {
        broker.publish("orders", &number.to_string(), number.to_string());
    }
    broker
}

/// Returns whether the broker has only this many messages left, and the store has only dead letters.
pub(crate) async fn is_done(broker: &MemoryBroker, left: usize, inbox: &Inbox<MySqlInbox>) -> bool {
    let is_acknowledged = broker.unacknowledged() == left;
    let pending = inbox.count_pending().await.unwrap();
    is_acknowledged && pending.waiting + pending.running == 0
}

async fn run_until(
    consumer: impl Future<Output: Debug>,
    broker: &MemoryBroker,
    left: usize,
    inbox: &Inbox<MySqlInbox>,
) {
    let is_done = async || is_done(broker, left, inbox).await;
    run_during(consumer, eventually("the work is done", is_done)).await;
}

pub(crate) async fn run_during(consumer: impl Future<Output: Debug>, work: impl Future<Output = ()>) {
    tokio::select! {
        ended = Box::pin(consumer) => panic!("the consumer has ended: {ended:?}"),
        () = Box::pin(work) => {}
    }
}

pub(crate) async fn dead_letters(inbox: &Inbox<MySqlInbox>) -> Vec<String> {
    let dead = inbox.list_pending(PendingState::Dead, None, 100).await.unwrap();
    dead.into_iter().map(|dead| dead.message.original_id).collect()
}

#[tokio::test]
async fn lost_deadlock_leaves_no_dead_letter_for_a_processed_message() {
    let (database, inbox) = with_accounts(Database::new(3).await).await;
    let broker = broker(1);
    let consumer = Consumer::new(broker.clone(), inbox.clone()).run(async |tx, _| {
        let deadlock = lose_deadlock(&database, tx).await;
        assert!(process(&inbox, "0").await.unwrap().may_acknowledge());
        Err(deadlock)
    });
    run_until(consumer, &broker, 0, &inbox).await;
    assert!(dead_letters(&inbox).await.is_empty());
    assert_eq!(database.counts().await, (1, 1));
}

#[tokio::test]
async fn handler_that_commits_and_fails_is_the_only_dead_letter_of_its_batch() {
    for database in Database::both(3).await {
        let (inbox, broker) = (database.inbox().await, broker(6));
        let consumer = Consumer::new(broker.clone(), inbox.clone()).batch(6).attempts(1);
        let consumer = consumer.run(async |tx, message| {
            if message.original_id == "2" {
                raw_sql("COMMIT; SELECT * FROM effects; SELECT * FROM missing")
                    .execute(&mut **tx)
                    .await?;
            }
            write_effect(tx, &message.original_id).await
        });
        run_until(consumer, &broker, 0, &inbox).await;
        assert_eq!(dead_letters(&inbox).await, ["2"]);
        assert_eq!(database.counts().await, (6, 5));
        assert_eq!(database.number("SELECT COUNT(DISTINCT id) FROM effects").await, 5);
    }
}

/// A second record that stayed unfinished would become another dead letter after a rollback to unordered ids.
#[tokio::test]
async fn commit_of_a_handler_during_a_switch_to_ordered_ids_leaves_one_dead_letter() {
    for database in Database::both(3).await {
        let inbox = database.inbox().await;
        let unordered = || IdSource::header("Message-Id");
        for ids in [unordered().ordered().switching_at(0).into(), unordered()] {
            let (broker, (stop, stopped)) = (broker(6).ids(ids), oneshot::channel());
            let consumer = Consumer::new(broker.clone(), inbox.clone()).batch(6).attempts(1);
            let consumer = consumer.until(stopped.map(drop)).run(async |tx, message| {
                if message.original_id == "2" {
                    raw_sql("COMMIT; SELECT * FROM missing").execute(&mut **tx).await?;
                }
                write_effect(tx, &message.original_id).await
            });
            let watch = async {
                eventually("the work is done", async || is_done(&broker, 0, &inbox).await).await;
                let _ = stop.send(());
            };
            tokio::join!(Box::pin(consumer), watch).0.unwrap();
            assert_eq!(dead_letters(&inbox).await, ["2"]);
            assert_eq!(database.counts().await, (12, 5));
        }
    }
}

#[tokio::test]
async fn missing_procedure_is_called_once_per_attempt() {
    let database = Database::new(3).await;
    let (inbox, broker) = (database.inbox().await, broker(1));
    let runs = AtomicU32::new(0);
    let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1);
    let consumer = consumer.run(async |tx, _| {
        runs.fetch_add(1, Ordering::SeqCst);
        raw_sql("CALL missing()").execute(&mut **tx).await.map(drop)
    });
    run_until(consumer, &broker, 0, &inbox).await;
    assert_eq!(dead_letters(&inbox).await, ["0"]);
    assert_eq!(runs.into_inner(), 1);
}

#[tokio::test]
async fn message_that_is_too_large_to_park_stays_with_the_broker_and_stops_no_other() {
    let server = Server::start_with("max_allowed_packet = 1M");
    for sends_payload in [false, true] {
        let database = Database::on(&server.url(), 3).await;
        let (inbox, broker) = (database.inbox().await, broker(0));
        broker.publish("orders", "large", vec![b'x'; 2 << 20]);
        for number in 0..20 {
            broker.publish("orders", &number.to_string(), "");
        }
        let consumer = Consumer::new(broker.clone(), inbox.clone()).batch(10);
        let consumer = consumer.run(async |tx, message| match message.original_id.as_str() {
            // The server then closes the connection.
            "large" if sends_payload => write_effect(tx, &String::from_utf8_lossy(&message.payload)).await,
            "large" => Err(sqlx::Error::RowNotFound),
            name => write_effect(tx, name).await,
        });
        run_until(consumer, &broker, 1, &inbox).await;
        assert_eq!(database.counts().await, (20, 20));
    }
}
