//! The proof that the server rolls back.

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{ErrorKind, Inbox, Result, Upkeep};

use super::{pool, proxy};
use crate::database::{Database, Store};

/// Starts a consumer, and stops it when it has acknowledged a message.
async fn consume(inbox: &Inbox<Store>) -> Result<()> {
    let broker = MemoryBroker::new();
    broker.publish("orders", "order-17", "");
    let consumer = Consumer::new(broker.clone(), inbox.clone()).until(async move { broker.drained().await });
    consumer.run(async |_, _| Result::<()>::Ok(())).await.map(drop)
}

#[tokio::test]
async fn server_that_does_not_roll_back_is_refused() {
    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, options) = proxy(&database);
    // These are the rollbacks of PostgreSQL and of MySQL. Early versions of PostgreSQL 12 do not chain within a savepoint.
    proxy.rewrite_statement("ROLLBACK TO SAVEPOINT inbox;", "CLOSE ALL; COMMIT; BEGIN;");
    proxy.rewrite_statement("RELEASE SAVEPOINT inbox; ROLLBACK", "COMMIT");
    let inbox = Inbox::new(Store::new(pool(options, 2).await), "billing").unwrap();

    let health = inbox.store().check().await.unwrap();
    assert!(!health.is_healthy(), "{health}");
    assert!(health.to_string().contains("does not roll back"), "{health}");
    for refusal in [inbox.setup().await.unwrap_err(), consume(&inbox).await.unwrap_err()] {
        assert_eq!(refusal.kind(), ErrorKind::Schema, "{refusal}");
        assert!(refusal.to_string().contains("does not roll back"), "{refusal}");
    }
}

#[tokio::test]
async fn proofs_of_a_rollback_run_at_once_and_leave_nothing_behind() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let other = Inbox::new(Store::new(pool(database.options(), 1).await), "billing").unwrap();
    let start = async |inbox: &Inbox<Store>| {
        inbox.setup().await.unwrap();
        let health = inbox.store().check().await.unwrap();
        assert!(!health.to_string().contains("roll back"), "{health}");
    };
    tokio::join!(start(&inbox), start(&other));
    assert_eq!(database.counts().await, (0, 0));
    assert_eq!(database.number("SELECT count(*) FROM inbox_pending").await, 0);
}
