//! Strict transactions, with each driver.

use inbox_core::{BoxError, Inbox, Outcome, RetryPolicy, Transactions, for_consumers};
use inbox_postgres::PostgresInbox;
use inbox_postgres::driver::Connection;
use inbox_test_servers::postgres_url;

use crate::database::{Database, id, ids};
use crate::support::driver::Driver;

const EFFECT: &str = "INSERT INTO effects VALUES ('a')";

/// Returns an inbox whose pool has a single connection.
async fn strict<D: Driver>(database: &Database) -> Inbox<PostgresInbox<D>> {
    let pool = D::connect(&postgres_url(), &[database.search_path()], 1).await;
    let store = PostgresInbox::builder(pool.unwrap()).strict_transactions(true);
    let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
    inbox.setup().await.unwrap();
    inbox.with_retry(RetryPolicy::never())
}

/// Nothing is stored before the store ends the transaction, so a crash at any moment loses and repeats nothing.
async fn handler_that_ends_its_transaction_stores_nothing<D: Driver>(database: Database) {
    let inbox = strict::<D>(&database).await;
    for end in [
        "COMMIT",
        "COMMIT; BEGIN",
        "COMMIT AND CHAIN",
        "ROLLBACK",
        "ROLLBACK; BEGIN",
    ] {
        for size in [1, 2] {
            let (mut tx, _) = for_consumers::begin(&inbox, &ids("a", size)).await.unwrap();
            D::run(&mut tx, EFFECT).await.unwrap();
            for ignored in [end, EFFECT, "COMMIT", EFFECT] {
                let _ = D::run(&mut tx, ignored).await;
            }
            inbox.store().commit(tx).await.unwrap_err();
            assert_eq!(database.counts().await, (0, 0), "{end}, {size}");
        }
    }
    let outcome = inbox.process(id("a"), async |tx| D::run(tx, EFFECT).await).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed(()));
    assert_eq!(database.counts().await, (1, 1));
}

async fn pool_can_write_after_every_ending<D: Driver>(database: Database) {
    const FAILS_AT_COMMIT: &str =
        "CREATE TABLE late (n int UNIQUE DEFERRABLE INITIALLY DEFERRED); INSERT INTO late VALUES (1), (1)";
    let inbox = strict::<D>(&database).await;
    for sql in [EFFECT, "SELECT 1 / 0", "ROLLBACK", FAILS_AT_COMMIT] {
        for end in ["commit", "rollback", "drop"] {
            let mut tx = inbox.store().begin().await.unwrap();
            let _ = D::run(&mut tx, sql).await;
            match end {
                "commit" => assert_eq!(inbox.store().commit(tx).await.is_ok(), sql == EFFECT),
                "rollback" => assert_eq!(inbox.store().rollback(tx).await.is_ok(), sql != "ROLLBACK"),
                _ => drop(tx),
            }
            let written: Result<(), BoxError> = inbox.store().pool().acquire().await.unwrap().run(EFFECT).await;
            assert!(written.is_ok(), "{sql}, {end}: {written:?}");
        }
    }
}

#[tokio::test]
async fn check_names_the_rule_for_handlers_unless_it_is_enforced() {
    let database = Database::new(2).await;
    let health = database.inbox().await.check().await.unwrap();
    assert!(matches!(health.notes(), [note] if note.contains("strict_transactions")));
    let inbox = strict::<crate::support::driver::Sqlx>(&database).await;
    assert!(inbox.check().await.unwrap().notes().is_empty());
}

#[cfg(feature = "sea-orm")]
#[test]
fn driver_that_cannot_close_connections_is_refused() {
    let builder = PostgresInbox::builder(inbox_postgres::sea_orm::DatabaseConnection::default());
    let error = builder.strict_transactions(true).build().unwrap_err();
    assert_eq!(error.kind(), inbox_core::ErrorKind::Unsupported);
}

macro_rules! tests {
    ($module:ident, $driver:ident) => {
        tests!($module, $driver: handler_that_ends_its_transaction_stores_nothing, pool_can_write_after_every_ending);
    };
    ($module:ident, $driver:ident: $($test:ident),*) => {
        mod $module {$(
            #[tokio::test]
            async fn $test() {
                super::$test::<crate::support::driver::$driver>(super::Database::new(2).await).await;
            }
        )*}
    };
}

tests!(sqlx, Sqlx);
#[cfg(feature = "sqlx-0_8")]
tests!(sqlx_0_8, OlderSqlx);
#[cfg(feature = "tokio-postgres")]
tests!(tokio_postgres, TokioPostgres);
#[cfg(feature = "diesel-async")]
tests!(diesel_async, DieselAsync);
