//! A `Consumer` on this store, with handlers and servers that fail in ways that are special to PostgreSQL.

use std::cell::Cell;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{Inbox, PendingState};
use inbox_test_support::eventually;
use sqlx::raw_sql;
use tokio::sync::{Barrier, Notify};

use crate::database::{Database, Server, Store, for_batches, id, process, write_effect};

/// Returns a broker with messages whose ids are the numbers below `count`.
pub(crate) fn broker(count: usize) -> MemoryBroker {
    let broker = MemoryBroker::with_ack_deadline(Duration::from_hours(1));
    for number in 0..count {
        broker.publish("orders", &number.to_string(), "");
    }
    broker
}

pub(crate) async fn run_during(consumer: impl Future, work: impl Future) {
    tokio::select! {
        _ = Box::pin(consumer) => panic!("the consumer has ended"),
        _ = work => {}
    }
}

/// Waits until all messages are acknowledged, and the store has only dead letters.
pub(crate) async fn finished(broker: &MemoryBroker, database: &Database) {
    let left = "SELECT count(*) FROM inbox_pending WHERE state IN ('waiting', 'running')";
    eventually("the work is done", async || {
        broker.unacknowledged() == 0 && database.number(left).await == 0
    })
    .await;
}

pub(crate) async fn dead_letters(inbox: &Inbox<Store>) -> Vec<String> {
    let dead = inbox.list_pending(PendingState::Dead, None, 100).await.unwrap();
    dead.into_iter().map(|dead| dead.message.original_id).collect()
}

#[tokio::test]
async fn ignored_error_leaves_no_dead_letter_for_a_message_that_another_consumer_processed() {
    let database = Database::new(4).await;
    let (inbox, broker) = (database.inbox().await, broker(1));
    let consumer = Consumer::new(broker.clone(), inbox.clone()).run(async |tx, _| {
        let _ = raw_sql("SELECT 1 / 0").execute(&mut **tx).await;
        process(&inbox, "0").await.map(drop)
    });
    run_during(consumer, finished(&broker, &database)).await;
    assert!(dead_letters(&inbox).await.is_empty());
    assert_eq!(database.counts().await, (1, 1));
}

#[tokio::test]
async fn handler_that_commits_and_fails_is_the_only_dead_letter_of_its_batch() {
    let database = Database::new(3).await;
    let (inbox, broker) = (database.inbox_with(for_batches).await, broker(6));
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .batch(6)
        .attempts(1)
        .run(async |tx, message| {
            if message.original_id == "2" {
                raw_sql("COMMIT; SELECT 1 / 0").execute(&mut **tx).await?;
            }
            write_effect(tx, &message.original_id).await
        });
    run_during(consumer, finished(&broker, &database)).await;
    assert_eq!(dead_letters(&inbox).await, ["2"]);
    assert_eq!(database.counts().await, (6, 5));
    assert_eq!(database.number("SELECT count(DISTINCT id) FROM effects").await, 5);
}

/// The consumer stops between a transfer's two writes, as in a crash.
#[tokio::test]
async fn commit_of_a_single_message_cannot_split_its_effects() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    let interrupted = Notify::new();
    let first = Consumer::new(broker(1), inbox.clone()).run(async |tx, _| {
        write_effect(tx, "debit").await?;
        let _ = raw_sql("COMMIT").execute(&mut **tx).await;
        interrupted.notify_one();
        std::future::pending::<sqlx::Result<()>>().await
    });
    run_during(first, interrupted.notified()).await;
    assert_eq!(database.counts().await, (0, 0));

    let redelivery = broker(1);
    let second = Consumer::new(redelivery.clone(), inbox).run(async |tx, _| {
        write_effect(tx, "debit").await?;
        write_effect(tx, "credit").await
    });
    run_during(second, finished(&redelivery, &database)).await;
    assert_eq!(database.counts().await, (1, 2));
}

#[tokio::test]
async fn handler_that_always_commits_becomes_a_dead_letter_that_names_the_cause() {
    let database = Database::new(3).await;
    let (inbox, broker) = (database.inbox().await, broker(1));
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .attempts(1)
        .run(async |tx, _| {
            write_effect(tx, "debit").await?;
            raw_sql("COMMIT").execute(&mut **tx).await.map(drop)
        });
    run_during(consumer, finished(&broker, &database)).await;
    let dead = inbox.list_pending(PendingState::Dead, None, 10).await.unwrap();
    assert!(dead[0].error.contains("must not send COMMIT"), "{}", dead[0].error);
    assert_eq!(database.counts().await, (1, 0));
}

#[tokio::test]
async fn query_that_hangs_does_not_hold_up_its_batch() {
    let database = Database::new(3).await;
    let (inbox, broker) = (database.inbox_with(for_batches).await, broker(10));
    let consumer = Consumer::new(broker.clone(), inbox)
        .batch(10)
        .handler_timeout(Duration::from_secs(1));
    let consumer = consumer.run(async |tx, message| {
        if message.original_id == "4" {
            raw_sql("SELECT pg_sleep(3600)").execute(&mut **tx).await?;
        }
        write_effect(tx, &message.original_id).await
    });
    let others = eventually("the others are done", async || database.counts().await == (10, 9));
    run_during(consumer, others).await;
}

/// Each step holds a connection until it sees that its lease was renewed while the pool was exhausted.
#[tokio::test]
async fn leases_are_renewed_while_the_pool_is_exhausted() {
    let database = Database::new(4).await;
    let (inbox, broker, observer) = (database.inbox().await, broker(4), database.observer().await);
    let (steps, together) = (Cell::new(0), Barrier::new(4));
    let consumer = Consumer::new(broker.clone(), inbox)
        .concurrency(4)
        .prepare(async |message| {
            steps.set(steps.get() + 1);
            let _connection = database.pool.acquire().await?;
            together.wait().await;
            let end = format!(
                "SELECT (extract(epoch FROM available_at) * 1000)::bigint FROM inbox_pending WHERE event_id = '{}'",
                message.id
            );
            let before = observer.number(&end).await;
            eventually("the lease is renewed", async || observer.number(&end).await > before).await;
            together.wait().await;
            Ok::<_, sqlx::Error>(())
        });
    let consumer = consumer
        .leased(Duration::from_secs(9))
        .run(async |tx, message, ()| write_effect(tx, &message.original_id).await);
    run_during(consumer, finished(&broker, &observer)).await;
    assert_eq!((steps.get(), observer.counts().await), (4, (4, 4)));
}

/// The even messages have a key of 3,600 bytes, whose first message fails until all messages have left the broker.
#[tokio::test]
async fn blocked_long_key_keeps_its_order_beside_handlers_that_change_the_search_path() {
    let database = Database::new(4).await;
    database.run("ALTER TABLE effects ADD position serial").await;
    let (inbox, broker) = (database.inbox_with(for_batches).await, broker(10));
    let keys: [String; 2] = [(0..100).map(|n| id(n.to_string()).to_string()).collect(), "odd".into()];
    let consumer = Consumer::new(broker.clone(), inbox)
        .batch(4)
        .attempts(u32::MAX)
        .backoff(Duration::from_millis(100), Duration::from_millis(100))
        .in_order_of(move |message| keys[message.original_id.parse::<usize>().unwrap() % 2].clone());
    let consumer = consumer.run(async |tx, message| {
        let (schema, name) = (&database.schema, &message.original_id);
        let write = format!("SET LOCAL search_path = pg_catalog; INSERT INTO {schema}.effects VALUES ('{name}')");
        raw_sql(sqlx::AssertSqlSafe(write)).execute(&mut **tx).await?;
        if name == "0" && broker.unacknowledged() > 0 {
            return Err(sqlx::Error::RowNotFound);
        }
        Ok(())
    });
    run_during(consumer, finished(&broker, &database)).await;
    let order =
        sqlx::query_scalar::<_, String>("SELECT string_agg(id, '' ORDER BY id::int % 2, position) FROM effects");
    assert_eq!(order.fetch_one(&database.pool).await.unwrap(), "0246813579");
}

#[tokio::test]
async fn consumer_waits_while_the_database_refuses_connections() {
    let server = Server::start();
    let operator = Database::on(&format!("{}?dbname=template1", server.url()), 1).await;
    let database = Database::on(&server.url(), 3).await;
    let (inbox, broker) = (database.inbox().await, broker(1));
    let consumer = Consumer::new(broker.clone(), inbox)
        .attempts(1)
        .run(async |tx, message| write_effect(tx, &message.original_id).await);
    let maintenance = async {
        finished(&broker, &database).await;
        operator.run("ALTER DATABASE postgres ALLOW_CONNECTIONS false").await;
        let disconnect = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = 'postgres'";
        eventually("all are disconnected", async || operator.number(disconnect).await == 0).await;
        broker.publish("orders", "1", "");
        eventually("the consumer keeps trying", async || {
            // A connection that was being opened may have slipped through.
            operator.run(disconnect).await;
            server.log().matches("not currently accepting connections").count() >= 3
        })
        .await;
        operator.run("ALTER DATABASE postgres ALLOW_CONNECTIONS true").await;
        finished(&broker, &database).await;
    };
    run_during(consumer, maintenance).await;
    assert_eq!(database.counts().await, (2, 2));
}

#[tokio::test]
async fn looking_up_collisions_leaves_no_dead_row_per_message_and_needs_one_connection() {
    for batch in [1, 20] {
        let database = Database::new(1).await;
        let inbox = database.inbox_with(for_batches).await;
        // A group with earlier records may have collisions of version 0.1.
        assert!(process(&inbox, "earlier").await.unwrap().may_acknowledge());
        // No rollback undoes a sequence, so it counts dead rows too.
        database
            .run("ALTER TABLE inbox_events ADD COLUMN number bigserial")
            .await;
        let broker = broker(60);
        let consumer = Consumer::new(broker.clone(), inbox).batch(batch);
        let consumer = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
        run_during(consumer, finished(&broker, &database)).await;
        assert_eq!(database.counts().await, (61, 61));
        // The probes of the start leave a few.
        let dead = database.number("SELECT max(number) - count(*) FROM inbox_events").await;
        assert!(dead < 10, "{dead} with batches of {batch}");
    }
}
