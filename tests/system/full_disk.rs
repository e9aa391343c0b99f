//! The table of the effects cannot grow, although the inbox's tables have room. Each server answers with its own error code.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Consumer, Inbox, MemoryBroker, Message, Status, Transactions, Upkeep};
use inbox_test_support::Wait;
use tokio::time::timeout;

const WAIT: Wait = Wait::seconds(300).every_millis(10);
const MESSAGES: usize = 20;

/// `write` is told whether the disk is full. The disk stays full for two runs per message.
async fn check<S: Transactions + Upkeep>(store: S, write: impl AsyncFn(&mut S::Tx, bool) -> Result<(), BoxError>) {
    let (inbox, broker) = (Inbox::new(store, "billing").unwrap(), MemoryBroker::new());
    inbox.setup().await.unwrap();
    for number in 0..MESSAGES {
        broker.publish("orders", &number.to_string(), "");
    }
    let consumer = Consumer::new(broker, inbox).attempts(1);
    let (status, counts, runs) = (consumer.status(), consumer.counts(), AtomicUsize::new(0));
    let is_over = move || counts.get().processed == MESSAGES as u64 || counts.get().failed > 0;
    let run = consumer
        .until(WAIT.until("all messages", is_over))
        .run(async |tx: &mut S::Tx, _: &Message| {
            let earlier = runs.fetch_add(1, Relaxed);
            if earlier == 2 * MESSAGES {
                assert_eq!(status.get(), Status::StoreUnavailable);
            }
            write(tx, earlier < 2 * MESSAGES).await
        });
    let counts = timeout(Duration::from_secs(300), run).await.unwrap().unwrap();
    assert_eq!((counts.processed, counts.failed), (MESSAGES as u64, 0));
    assert!(runs.into_inner() >= 3 * MESSAGES);
}

#[tokio::test]
async fn uses_no_attempt_on_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteInbox::open(folder.path().join("billing.db")).await.unwrap();
    check(store, async |tx, is_full| {
        // That leaves room for the inbox, but not for an effect.
        let pages = if is_full { 100 } else { 1_000_000 };
        tx.execute_batch(&format!(
            "PRAGMA max_page_count = {pages}; CREATE TABLE IF NOT EXISTS effects (data)"
        ))?;
        Ok(tx.execute_batch("INSERT INTO effects VALUES (zeroblob(500000))")?)
    })
    .await;
}

#[cfg(all(feature = "postgres", target_os = "linux"))]
#[tokio::test]
async fn uses_no_attempt_on_postgresql() {
    let server = inbox_test_servers::Postgres::start();
    let store = inbox::postgres::PostgresInbox::connect(&server.url()).await.unwrap();
    check(store, async |tx, is_full| {
        let write = if is_full {
            "COPY (SELECT repeat('x', 99999)) TO '/dev/full'"
        } else {
            "SELECT 1"
        };
        Ok(sqlx::raw_sql(write).execute(&mut **tx).await.map(drop)?)
    })
    .await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn uses_no_attempt_on_mysql() {
    let server = inbox_test_servers::MySql::start();
    let pool = sqlx::MySqlPool::connect(&server.url()).await.unwrap();
    check(inbox::mysql::MySqlInbox::new(pool), async |tx, is_full| {
        let write = if is_full {
            "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114"
        } else {
            "SELECT 1"
        };
        Ok(sqlx::raw_sql(write).execute(&mut **tx).await.map(drop)?)
    })
    .await;
}
