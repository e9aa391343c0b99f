//! Commits after a cancelled `send` or `enqueue`, in the transactions of the drivers other than the newest sqlx.

use inbox_core::Inbox;
use inbox_postgres::PostgresInbox;
use inbox_postgres::diesel_async::{
    AnsiTransactionManager, AsyncPgConnection, SimpleAsyncConnection, TransactionManager,
};

use crate::database::{Database, proxy};
use crate::sql::cancel::{Case, Promise, at_each_await};
#[cfg(feature = "tokio-postgres")]
use crate::support::driver::TokioPostgres;
use crate::support::driver::{DieselAsync, Driver};

async fn connect<D: Driver>(database: &Database, port: u16) -> Inbox<PostgresInbox<D>> {
    let url = format!("postgres://postgres@127.0.0.1:{port}/postgres");
    let pool = D::connect(&url, &[database.search_path()], 1).await.unwrap();
    Inbox::new(PostgresInbox::builder(pool).wakeups(false).build().unwrap(), "billing").unwrap()
}

async fn with_driver<D: Driver>(transaction: impl AsyncFn(&Inbox<PostgresInbox<D>>, &Case) -> bool) {
    let database = Database::new(1).await;
    let (proxy, _) = proxy(&database);
    at_each_await(&database, &proxy, Promise::CommitFails, async |case| {
        transaction(&connect(&database, proxy.port()).await, case).await
    })
    .await;
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn commit_of_sqlx_0_8_after_a_cancellation_has_the_messages_or_fails() {
    use sqlx_core_0_8::executor::Executor;

    with_driver::<crate::support::driver::OlderSqlx>(async |inbox, case| {
        let mut tx = inbox.store().pool().begin().await.unwrap();
        tx.execute(case.effect().as_str()).await.unwrap();
        case.cancel(inbox, &mut tx).await;
        tx.commit().await.is_ok()
    })
    .await;
}

#[cfg(feature = "tokio-postgres")]
#[tokio::test]
async fn commit_of_deadpool_after_a_cancellation_has_the_messages_or_fails() {
    with_driver::<TokioPostgres>(async |inbox, case| {
        let mut client = inbox.store().pool().get().await.unwrap();
        let mut tx = client.transaction().await.unwrap();
        tx.batch_execute(&case.effect()).await.unwrap();
        case.cancel(inbox, &mut tx).await;
        tx.commit().await.is_ok()
    })
    .await;
}

#[cfg(feature = "tokio-postgres")]
#[tokio::test]
async fn commit_of_tokio_postgres_after_a_cancellation_has_the_messages_or_fails() {
    with_driver::<TokioPostgres>(async |inbox, case| {
        let mut client = inbox.store().pool().get().await.unwrap();
        let client: &mut inbox_postgres::tokio_postgres::Client = &mut client;
        let mut tx = client.transaction().await.unwrap();
        tx.batch_execute(&case.effect()).await.unwrap();
        case.cancel(inbox, &mut tx).await;
        tx.commit().await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn commit_of_diesel_after_a_cancellation_has_the_messages_or_fails() {
    with_driver::<DieselAsync>(async |inbox, case| {
        let mut conn = inbox.store().pool().get().await.unwrap();
        let conn: &mut AsyncPgConnection = &mut conn;
        AnsiTransactionManager::begin_transaction(conn).await.unwrap();
        conn.batch_execute(&case.effect()).await.unwrap();
        case.cancel(inbox, conn).await;
        AnsiTransactionManager::commit_transaction(conn).await.is_ok()
    })
    .await;
}

#[cfg(feature = "sea-orm")]
#[tokio::test]
async fn commit_of_sea_orm_after_a_cancellation_has_the_messages_or_fails() {
    use inbox_postgres::sea_orm::{ConnectionTrait, TransactionTrait};

    with_driver::<crate::support::driver::SeaOrm>(async |inbox, case| {
        let mut tx = inbox.store().pool().begin().await.unwrap();
        tx.execute_unprepared(&case.effect()).await.unwrap();
        case.cancel(inbox, &mut tx).await;
        tx.commit().await.is_ok()
    })
    .await;
}

#[cfg(feature = "tokio-postgres")]
#[tokio::test]
async fn cancellations_fail_the_commit_unless_their_savepoint_is_rolled_back() {
    use inbox_core::NewMessage;
    use inbox_test_support::cancel_at;

    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, _) = proxy(&database);
    let inbox = connect::<TokioPostgres>(&database, proxy.port()).await;
    let mut client = inbox.store().pool().get().await.unwrap();
    for keeps_savepoint in [true, false] {
        let mut tx = client.transaction().await.unwrap();
        tx.batch_execute("INSERT INTO effects VALUES ('a')").await.unwrap();
        let mut savepoint = tx.transaction().await.unwrap();
        for name in ["a", "b"] {
            let message = NewMessage::new(name, "").unwrap();
            assert!(cancel_at(0, inbox.enqueue(&mut savepoint, message)).await.is_none());
        }
        if keeps_savepoint {
            savepoint.commit().await.unwrap();
        } else {
            savepoint.rollback().await.unwrap();
        }
        let refusal = tx.commit().await.err();
        let says_why = refusal.map(|error| error.as_db_error().unwrap().message().contains("was cancelled"));
        assert_eq!(says_why, keeps_savepoint.then_some(true));
    }
    assert_eq!(database.counts().await, (0, 1));
}
