//! Handlers whose error type hides that of the driver.

use std::cell::Cell;
use std::error::Error;
use std::fmt;

use inbox_core::{BoxError, Inbox, Outcome, Transactions};
use inbox_postgres::PostgresInbox;

use crate::database::{Database, id};
use crate::support::driver::{Driver, for_each_driver};

const DISCONNECT: &str = "SELECT pg_terminate_backend(pg_backend_pid())";

/// What thiserror's `#[error(transparent)]` generates.
#[derive(Debug)]
struct Transparent(BoxError);

impl fmt::Display for Transparent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for Transparent {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()
    }
}

async fn inbox<D: Driver>(database: &Database) -> Inbox<PostgresInbox<D>> {
    let pool = D::connect(&database.application().await, &[database.search_path()], 1).await;
    Inbox::new(PostgresInbox::new(pool.unwrap()), "billing").unwrap()
}

/// Processes a message whose handler runs `sql` in its first transaction only.
async fn process<D: Driver>(inbox: &Inbox<PostgresInbox<D>>, sql: &str) -> inbox_core::Result<Outcome<()>> {
    let has_run = Cell::new(false);
    let outcome = inbox.process(id(sql), async |tx| {
        let sql = if has_run.replace(true) { "SELECT" } else { sql };
        D::run(tx, sql).await.map_err(Transparent)
    });
    outcome.await
}

async fn lost_connection_is_retried<D: Driver>() {
    let inbox = inbox::<D>(&Database::new(1).await).await;
    let mut tx = inbox.store().begin().await.unwrap();
    D::run(&mut tx, DISCONNECT).await.unwrap_err();
    assert!(inbox.store().rollback(tx).await.unwrap_err().is_retryable());
    assert_eq!(process(&inbox, DISCONNECT).await.unwrap(), Outcome::Processed(()));
}

for_each_driver!(lost_connection_is_retried);

/// Diesel's errors have no source, and the server does not tell why a transaction has failed.
async fn conflict_is_retried<D: Driver>() {
    let inbox = inbox::<D>(&Database::new(1).await).await;
    for condition in ["deadlock_detected", "serialization_failure"] {
        let outcome = process(&inbox, &format!("DO 'BEGIN RAISE {condition}; END'")).await;
        assert_eq!(outcome.unwrap(), Outcome::Processed(()));
    }
    let error = process(&inbox, "SELECT 1 / 0").await.unwrap_err();
    assert_eq!(error.kind(), inbox_core::ErrorKind::Handler);
}

#[tokio::test]
async fn conflict_is_retried_with_sqlx() {
    conflict_is_retried::<crate::support::driver::Sqlx>().await;
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn conflict_is_retried_with_sqlx_0_8() {
    conflict_is_retried::<crate::support::driver::OlderSqlx>().await;
}

#[cfg(feature = "tokio-postgres")]
#[tokio::test]
async fn conflict_is_retried_with_tokio_postgres() {
    conflict_is_retried::<crate::support::driver::TokioPostgres>().await;
}

#[cfg(feature = "sea-orm")]
#[tokio::test]
async fn conflict_is_retried_with_sea_orm() {
    conflict_is_retried::<crate::support::driver::SeaOrm>().await;
}
