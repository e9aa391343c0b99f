//! Handlers whose error type hides the driver's error.

use std::error::Error as StdError;
use std::fmt;

use inbox_core::{ErrorKind, RetryPolicy};
use inbox_mysql::sqlx::{self, raw_sql};

use crate::database::{Database, id};
use crate::early_ends::{lose_deadlock, with_accounts};

/// What `#[error(transparent)]` generates.
#[derive(Debug)]
struct Transparent(sqlx::Error);

impl fmt::Display for Transparent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl StdError for Transparent {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source()
    }
}

#[tokio::test]
async fn deadlocks_and_lost_connections_are_recognised() {
    for database in Database::both(3).await {
        let (database, inbox) = with_accounts(database).await;
        let inbox = inbox.with_retry(RetryPolicy::never());
        let outcome = inbox.process(id("a"), async |tx| {
            Err::<(), _>(Transparent(lose_deadlock(&database, tx).await))
        });
        assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::Conflict);
        // Only the rollback can tell this one.
        let outcome = inbox.process(id("a"), async |tx| {
            Err::<(), _>(lose_deadlock(&database, tx).await.to_string())
        });
        assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::Conflict);
        let outcome = inbox.process(id("a"), async |tx| {
            // MySQL answers this statement before it closes the connection.
            let _ = raw_sql("KILL CONNECTION_ID()").execute(&mut **tx).await;
            raw_sql("DO 0").execute(tx.as_mut()).await.map_err(Transparent)
        });
        assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::Unavailable);
        for (sql, kind) in [
            ("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205", ErrorKind::Busy),
            ("SELECT * FROM missing", ErrorKind::Handler),
        ] {
            let outcome = inbox.process(id("a"), async |tx| {
                raw_sql(sql).execute(&mut **tx).await.map_err(Transparent)
            });
            assert_eq!(outcome.await.unwrap_err().kind(), kind, "{sql}");
        }
    }
}
