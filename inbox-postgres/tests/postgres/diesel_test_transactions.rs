//! Pools whose connections are in Diesel's test transaction, which is never committed.

use std::time::Duration;

use inbox_consumer::{Routes, TestKit};
use inbox_core::{BoxError, Enqueued, Error, ErrorKind, Inbox, NewMessage, Outcome};
use inbox_postgres::diesel_async::pooled_connection::{AsyncDieselConnectionManager, ManagerConfig, RecyclingMethod};
use inbox_postgres::diesel_async::{
    AnsiTransactionManager, AsyncConnection, AsyncPgConnection, SimpleAsyncConnection, TransactionManager,
};
use inbox_postgres::{PostgresInbox, PostgresTx};
use inbox_test_servers::postgres_url;

use crate::database::{Database, id};
use crate::support::driver::{DieselAsync, Driver};

type DieselInbox = Inbox<PostgresInbox<DieselAsync>>;

/// Creates the tables, and a pool with one connection.
async fn connect(database: &Database) -> DieselInbox {
    database.inbox().await;
    let pool = DieselAsync::connect(&postgres_url(), &[database.search_path()], 1).await;
    Inbox::new(PostgresInbox::new(pool.unwrap()), "billing").unwrap()
}

/// Begins a test transaction on the pool's connection, and creates the `fixtures` table in that transaction.
async fn with_fixtures(inbox: DieselInbox) -> DieselInbox {
    let mut conn = inbox.store().pool().get().await.unwrap();
    conn.begin_test_transaction().await.unwrap();
    conn.batch_execute("CREATE TABLE fixtures ()").await.unwrap();
    inbox
}

async fn write(tx: &mut PostgresTx<DieselAsync>, (): ()) -> Result<(), BoxError> {
    Ok(tx.batch_execute("INSERT INTO effects VALUES ('a')").await?)
}

async fn assert_rejected(database: &Database, error: Error) {
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    assert!(error.to_string().contains("begin_test_transaction"), "{error}");
    assert_eq!(database.counts().await, (0, 0));
}

async fn assert_has_fixtures(inbox: &DieselInbox) {
    let mut conn = inbox.store().pool().get().await.unwrap();
    conn.batch_execute("SELECT FROM fixtures").await.unwrap();
}

#[tokio::test]
async fn process_fails_and_keeps_the_fixtures() {
    let database = Database::new(1).await;
    let inbox = with_fixtures(connect(&database).await).await;
    let error = inbox.process(id("a"), async |tx| write(tx, ()).await).await;
    assert_rejected(&database, error.unwrap_err()).await;
    assert_rejected(&database, inbox.setup().await.unwrap_err()).await;
    assert_has_fixtures(&inbox).await;
}

async fn deliver(inbox: &DieselInbox) -> Error {
    let kit = TestKit::new(inbox, Routes::new(()).on("orders", write));
    let deliver = Box::pin(kit.deliver([NewMessage::new("a", "").unwrap().subject("orders")]));
    let delivered = tokio::time::timeout(Duration::from_mins(2), deliver).await;
    delivered.unwrap().unwrap_err()
}

/// The fixtures may not survive here. The consumer cancels its background tasks when it stops, and deadpool closes a
/// connection if a task is canceled during the connection's health check.
#[tokio::test]
async fn test_kit_fails_and_commits_nothing() {
    let database = Database::new(1).await;
    let inbox = with_fixtures(connect(&database).await).await;
    assert_rejected(&database, deliver(&inbox).await).await;
}

#[tokio::test]
async fn test_kit_keeps_the_fixtures_in_a_pool_without_health_checks() {
    let database = Database::new(1).await;
    database.inbox().await;
    let mut config = ManagerConfig::default();
    config.recycling_method = RecyclingMethod::Fast;
    let url = format!("{}?options=-c%20search_path%3D{}", postgres_url(), database.schema);
    let pool = DieselAsync::builder(AsyncDieselConnectionManager::new_with_config(url, config));
    let store = PostgresInbox::new(pool.max_size(1).build().unwrap());
    let inbox = with_fixtures(Inbox::new(store, "billing").unwrap()).await;
    assert_rejected(&database, deliver(&inbox).await).await;
    assert_has_fixtures(&inbox).await;
}

#[tokio::test]
async fn claims_and_enqueues_work_in_the_callers_test_transaction() {
    let database = Database::new(1).await;
    let inbox = with_fixtures(connect(&database).await).await;
    let mut conn = inbox.store().pool().get().await.unwrap();
    for (is_duplicate, enqueued) in [(false, Enqueued::New), (true, Enqueued::Duplicate)] {
        assert_eq!(inbox.is_duplicate(&mut conn, id("a")).await.unwrap(), is_duplicate);
        let job = NewMessage::new("job", "").unwrap();
        assert_eq!(inbox.enqueue(&mut conn, job).await.unwrap(), enqueued);
    }
    conn.batch_execute("SELECT FROM fixtures").await.unwrap();
    assert_eq!(database.counts().await, (0, 0));
}

#[tokio::test]
async fn leaked_transaction_is_still_closed() {
    let database = Database::new(1).await;
    let inbox = connect(&database).await;
    let mut pooled = inbox.store().pool().get().await.unwrap();
    let conn: &mut AsyncPgConnection = &mut pooled;
    AnsiTransactionManager::begin_transaction(conn).await.unwrap();
    conn.batch_execute("INSERT INTO effects VALUES ('leaked')")
        .await
        .unwrap();
    drop(pooled);

    let outcome = inbox.process(id("a"), async |tx| write(tx, ()).await).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed(()));
    assert_eq!(database.counts().await, (1, 1));
}
