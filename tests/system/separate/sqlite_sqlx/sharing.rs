//! The application writes to the file of busy consumers, with the default busy timeouts.

use std::time::Duration;

use futures_util::future::{join_all, select_all};
use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{BoxError, Consumer, Inbox, MemoryBroker, Message, Transactions};
use sqlx_sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePool};
use tokio::sync::Semaphore;

use crate::{Database, WRITE_EFFECT, open_inbox};

const BATCH: u32 = 20;
const HANDLER_TIME: Duration = Duration::from_millis(5);
const BACKLOG: u32 = 200;
const ROUNDS: u64 = 3;
const REQUESTS_AT_ONCE: u64 = 4;

/// Works on a backlog that never ends, and adds a permit for each message.
async fn consume(inbox: Inbox<SqliteInbox>, number: u32, progress: &Semaphore) {
    let broker = MemoryBroker::new();
    for message in 0..BACKLOG {
        broker.publish("orders", &format!("{number}-{message}"), "");
    }
    let handler = async |tx: &mut SqliteTx, message: &Message| {
        tx.execute(WRITE_EFFECT, ["consumer"])?;
        tokio::time::sleep(HANDLER_TIME).await;
        broker.publish("orders", &format!("after-{}", message.id), "");
        progress.add_permits(1);
        Ok::<_, BoxError>(())
    };
    let consumer = Consumer::new(broker.clone(), inbox).batch(BATCH as usize);
    Box::pin(consumer.run(handler)).await.unwrap();
}

/// Each consumer has a store of its own, as in another process.
async fn assert_no_write_fails(database: &Database, consumers: u32, write: impl AsyncFn()) {
    let progress = Semaphore::new(0);
    let mut running = Vec::new();
    for number in 0..consumers {
        running.push(Box::pin(consume(open_inbox(&database.path).await, number, &progress)));
    }
    let application = async {
        progress.acquire_many(consumers * BACKLOG).await.unwrap().forget();
        for _ in 0..ROUNDS {
            join_all((0..REQUESTS_AT_ONCE).map(|_| write())).await;
            // The consumers go on too.
            progress.forget_permits(usize::MAX);
            progress.acquire_many(BATCH).await.unwrap().forget();
        }
    };
    tokio::select! {
        () = application => {}
        _ = select_all(running) => unreachable!("nothing stops a consumer"),
    }
    assert_eq!(database.effects("application").await, ROUNDS * REQUESTS_AT_ONCE);
}

async fn pool_writes_beside(consumers: u32) {
    let (database, _) = Database::with_inbox().await;
    let pool = SqlitePool::connect_lazy_with(SqliteConnectOptions::new().filename(&database.path));
    let write = async || {
        sqlx::query(WRITE_EFFECT)
            .bind("application")
            .execute(&pool)
            .await
            .unwrap();
    };
    assert_no_write_fails(&database, consumers, write).await;
}

#[tokio::test]
async fn pool_writes_beside_a_busy_consumer() {
    pool_writes_beside(1).await;
}

#[tokio::test]
async fn pool_writes_beside_two_busy_consumers() {
    pool_writes_beside(2).await;
}

#[tokio::test]
async fn another_store_writes_beside_a_busy_consumer() {
    let (database, _) = Database::with_inbox().await;
    let store = SqliteInbox::open(&database.path).await.unwrap();
    let write = async || {
        let tx = store.begin().await.unwrap();
        tx.execute(WRITE_EFFECT, ["application"]).unwrap();
        store.commit(tx).await.unwrap();
    };
    assert_no_write_fails(&database, 1, write).await;
}

#[tokio::test]
async fn pool_with_another_journal_mode_finds_the_database_locked() {
    let (database, _inbox) = Database::with_inbox().await;
    let options = SqliteConnectOptions::new()
        .filename(&database.path)
        .busy_timeout(Duration::ZERO);
    let pool = SqlitePool::connect_with(options.journal_mode(SqliteJournalMode::Delete));
    let error = pool.await.unwrap_err();
    assert!(error.to_string().contains("database is locked"), "{error}");
}
