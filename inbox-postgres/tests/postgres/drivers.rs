//! What all drivers have in common, and claims in transactions that the application begins through its driver.

use inbox_core::Transactions;
use inbox_postgres::PostgresInbox;
use inbox_test_servers::postgres_url;

use crate::support::driver::{Driver, for_each_driver};

async fn store_knows_the_size_of_its_pool<D: Driver>() {
    let pool = D::connect(&postgres_url(), &[], 7).await.unwrap();
    assert_eq!(PostgresInbox::new(pool).pool_size(), Some(7));
}

for_each_driver!(store_knows_the_size_of_its_pool);

/// Tests that apply to every driver but the newest sqlx, which has more detailed ones. Each needs the function `Driver`.
#[cfg(any(
    feature = "sqlx-0_8",
    feature = "tokio-postgres",
    feature = "sea-orm",
    feature = "diesel-async"
))]
mod others {
    use std::time::Duration;

    use inbox_core::{ErrorKind, Inbox, Outcome, Transactions};
    use inbox_postgres::PostgresInbox;
    use inbox_test_support::eventually;

    use crate::database::{Database, id, proxy};
    use crate::support::driver::Driver;

    const EFFECT: &str = "INSERT INTO effects VALUES ('a')";

    async fn inbox<D: Driver>(database: &Database, connections: u32) -> Inbox<PostgresInbox<D>> {
        let url = inbox_test_servers::postgres_url();
        let options = [format!("search_path={}", database.schema)];
        let pool = D::connect(&url, &options, connections).await.unwrap();
        let inbox = Inbox::new(PostgresInbox::new(pool), "billing").unwrap();
        inbox.setup().await.unwrap();
        inbox
    }

    /// The pool has a single connection, so each message needs the one that the previous message used.
    async fn connections_are_reused_or_replaced<D: Driver>() {
        let database = Database::new(1).await;
        let inbox = inbox::<D>(&database, 1).await;
        let process = async |name: &str, sql: &str| inbox.process(id(name), async |tx| D::run(tx, sql).await).await;

        drop(inbox.store().begin().await.unwrap());
        let error = process("a", "SELECT 1 / 0").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Handler, "{error}");
        assert!(format!("{error:#}").contains("division by zero"), "{error:#}");
        let error = process("a", "CLOSE ALL; COMMIT").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TransactionEnded, "{error}");

        // Simulates a failover: this connection still leads to the old primary, which is read-only.
        let sql = "SET default_transaction_read_only = on; INSERT INTO effects VALUES ('b')";
        assert_eq!(process("b", sql).await.unwrap(), Outcome::Processed(()));
        assert_eq!(process("c", EFFECT).await.unwrap(), Outcome::Processed(()));
        assert!(matches!(process("c", EFFECT).await.unwrap(), Outcome::Duplicate(_)));
        assert_eq!(database.counts().await, (3, 2));
    }

    /// Drops futures at random moments. No message may be half processed, and no connection may stay in a transaction.
    async fn dropped_futures_leave_nothing_half_done<D: Driver>() {
        let database = Database::new(1).await;
        let inbox = inbox::<D>(&database, 3).await;
        for number in 0..150_u64 {
            let moment = Duration::from_micros(number.wrapping_mul(2_654_435_761) % 3_000);
            let message = id(format!("m{number}"));
            let process = inbox.process(message, async |tx| D::run(tx, EFFECT).await);
            let _ = tokio::time::timeout(moment, process).await;
        }
        let open =
            "SELECT count(*) FROM pg_locks WHERE relation = 'inbox_events'::regclass AND mode = 'RowExclusiveLock'";
        eventually("no transaction is open", async || database.number(open).await == 0).await;
        let last = inbox.process(id("last"), async |tx| D::run(tx, EFFECT).await);
        assert_eq!(last.await.unwrap(), Outcome::Processed(()));
        let (records, effects) = database.counts().await;
        assert_eq!(records, effects);
    }

    #[cfg(feature = "sqlx-0_8")]
    mod sqlx_0_8 {
        use inbox_test_support::cancel_at;
        use sqlx_core_0_8::connection::Connection;
        use sqlx_core_0_8::executor::Executor;

        use super::*;
        use crate::support::driver::OlderSqlx;

        #[tokio::test]
        async fn connections_are_reused_or_replaced() {
            super::connections_are_reused_or_replaced::<OlderSqlx>().await;
        }

        #[tokio::test]
        async fn dropped_futures_leave_nothing_half_done() {
            super::dropped_futures_leave_nothing_half_done::<OlderSqlx>().await;
        }

        #[tokio::test]
        async fn connection_that_stops_answering_is_replaced() {
            crate::outages::connection_that_stops_answering_is_replaced::<OlderSqlx>().await;
        }

        #[tokio::test]
        async fn claims_join_transactions_and_savepoints() {
            let database = Database::new(1).await;
            let inbox = inbox::<OlderSqlx>(&database, 1).await;
            let mut tx = inbox.store().pool().begin().await.unwrap();
            let mut savepoint = tx.begin().await.unwrap();
            assert!(!inbox.is_duplicate(&mut savepoint, id("a")).await.unwrap());
            savepoint.rollback().await.unwrap();
            assert!(!inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
            tx.execute(EFFECT).await.unwrap();
            tx.commit().await.unwrap();
            let mut tx = inbox.store().pool().begin().await.unwrap();
            assert!(inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
            assert_eq!(database.counts().await, (1, 1));
        }

        /// If the application cancels its own `begin`, this version returns the connection inside a transaction.
        #[tokio::test]
        async fn store_commits_on_a_connection_that_a_cancelled_begin_has_left_behind() {
            let database = Database::new(1).await;
            inbox::<OlderSqlx>(&database, 1).await;
            let (proxy, _) = proxy(&database);
            proxy.delay_answers(Duration::from_millis(20));
            let url = format!("postgres://postgres@127.0.0.1:{}/postgres", proxy.port());
            let pool = <OlderSqlx as Driver>::connect(&url, &[database.search_path()], 1).await;
            let pool = pool.unwrap();
            let mut conn = pool.acquire().await.unwrap();
            assert!(cancel_at(0, conn.begin()).await.is_none());
            let is_in_transaction = conn.execute("SAVEPOINT only_in_a_transaction").await.is_ok();
            assert!(is_in_transaction);
            drop(conn);

            let inbox = Inbox::new(PostgresInbox::new(pool), "billing").unwrap();
            let outcome = inbox
                .process(id("a"), async |tx| OlderSqlx::run(tx, EFFECT).await)
                .await;
            assert_eq!(outcome.unwrap(), Outcome::Processed(()));
            assert_eq!(database.counts().await, (1, 1));
        }
    }

    #[cfg(feature = "tokio-postgres")]
    mod tokio_postgres {
        use inbox_postgres::deadpool_postgres::Pool;

        use super::*;

        #[tokio::test]
        async fn connections_are_reused_or_replaced() {
            super::connections_are_reused_or_replaced::<Pool>().await;
        }

        #[tokio::test]
        async fn dropped_futures_leave_nothing_half_done() {
            super::dropped_futures_leave_nothing_half_done::<Pool>().await;
        }

        #[tokio::test]
        async fn connection_that_stops_answering_is_replaced() {
            crate::outages::connection_that_stops_answering_is_replaced::<Pool>().await;
        }

        #[tokio::test]
        async fn messages_take_three_round_trips_and_duplicates_four() {
            let database = Database::new(1).await;
            inbox::<Pool>(&database, 1).await;
            let (proxy, _) = proxy(&database);
            let url = format!("postgres://postgres@127.0.0.1:{}/postgres", proxy.port());
            let options = [format!("search_path={}", database.schema)];
            let inbox = Inbox::new(
                PostgresInbox::new(Pool::connect(&url, &options, 1).await.unwrap()),
                "billing",
            );
            let inbox = inbox.unwrap();
            let process = async |name: &str| {
                proxy.round_trips();
                let outcome = inbox.process(id(name), async |tx| Pool::run(tx, EFFECT).await).await;
                (outcome.unwrap().map(drop), proxy.round_trips())
            };
            let _ = process("a").await;
            let _ = process("a").await; // also prepares the statements
            assert_eq!(process("b").await, (Outcome::Processed(()), 3));
            assert!(matches!(process("b").await, (Outcome::Duplicate(_), 4)));
            assert_eq!(database.counts().await, (2, 2));
        }

        #[tokio::test]
        async fn claims_join_the_transactions_of_both_crates() {
            let database = Database::new(1).await;
            let inbox = inbox::<Pool>(&database, 1).await;
            let mut client = inbox.store().pool().get().await.unwrap();
            for commit in [false, true] {
                let mut tx = client.transaction().await.unwrap();
                assert!(!inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
                tx.execute(EFFECT, &[]).await.unwrap();
                if commit {
                    tx.commit().await.unwrap();
                }
            }
            for commit in [false, true] {
                let client: &mut inbox_postgres::tokio_postgres::Client = &mut client;
                let mut tx = client.transaction().await.unwrap();
                assert!(inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
                let claims = inbox
                    .try_claim_batch(&mut tx, &[id("a").into(), id("b").into()])
                    .await
                    .unwrap();
                assert!(claims[0].as_ref().unwrap().is_duplicate() && claims[1].as_ref().unwrap().is_new());
                tx.execute(EFFECT, &[]).await.unwrap();
                if commit {
                    tx.commit().await.unwrap();
                }
            }
            assert_eq!(database.counts().await, (2, 2));
        }
    }

    #[cfg(feature = "sea-orm")]
    mod sea_orm {
        use inbox_postgres::sea_orm::{ConnectionTrait, DatabaseConnection, TransactionTrait};

        use super::*;

        #[tokio::test]
        async fn connections_are_reused_or_replaced() {
            super::connections_are_reused_or_replaced::<DatabaseConnection>().await;
        }

        #[tokio::test]
        async fn dropped_futures_leave_nothing_half_done() {
            super::dropped_futures_leave_nothing_half_done::<DatabaseConnection>().await;
        }

        #[tokio::test]
        async fn connection_that_stops_answering_is_replaced() {
            crate::outages::connection_that_stops_answering_is_replaced::<DatabaseConnection>().await;
        }

        #[tokio::test]
        async fn claims_join_transactions_and_savepoints() {
            let database = Database::new(1).await;
            let inbox = inbox::<DatabaseConnection>(&database, 1).await;
            let mut tx = inbox.store().pool().begin().await.unwrap();
            let mut savepoint = tx.begin().await.unwrap();
            assert!(!inbox.is_duplicate(&mut savepoint, id("a")).await.unwrap());
            savepoint.rollback().await.unwrap();
            let claims = inbox
                .try_claim_batch(&mut tx, &[id("a").into(), id("b").into()])
                .await
                .unwrap();
            assert!(claims.iter().all(|claim| claim.as_ref().unwrap().is_new()));
            tx.execute_unprepared(EFFECT).await.unwrap();
            tx.commit().await.unwrap();
            let mut tx = inbox.store().pool().begin().await.unwrap();
            assert!(inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
            assert_eq!(database.counts().await, (2, 1));
        }
    }

    #[cfg(feature = "diesel-async")]
    mod diesel_async {
        use diesel::result::Error;
        use inbox_core::ErrorKind;
        use inbox_postgres::diesel_async::pooled_connection::deadpool::Pool;
        use inbox_postgres::diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};

        use super::*;

        /// `scripts/release/diesel` gives this the form of diesel-async 0.8.
        macro_rules! transaction {
            ($conn:ident, $body:block) => {
                $conn.transaction(async |$conn| $body)
            };
        }

        #[tokio::test]
        async fn connections_are_reused_or_replaced() {
            super::connections_are_reused_or_replaced::<Pool<AsyncPgConnection>>().await;
        }

        #[tokio::test]
        async fn dropped_futures_leave_nothing_half_done() {
            super::dropped_futures_leave_nothing_half_done::<Pool<AsyncPgConnection>>().await;
        }

        #[tokio::test]
        async fn connection_that_stops_answering_is_replaced() {
            crate::outages::connection_that_stops_answering_is_replaced::<Pool<AsyncPgConnection>>().await;
        }

        /// Diesel leaves its savepoint open.
        #[tokio::test]
        async fn handler_that_drops_a_nested_transaction_fails() {
            let database = Database::new(1).await;
            let inbox = inbox::<Pool<AsyncPgConnection>>(&database, 1).await;
            let outcome = inbox.process(id("a"), async |tx| {
                let nested = transaction!(tx, {
                    tx.batch_execute(EFFECT).await?;
                    std::future::pending::<Result<(), Error>>().await
                });
                let _ = tokio::time::timeout(Duration::from_millis(50), nested).await;
                tx.batch_execute(EFFECT).await
            });
            let error = outcome.await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Handler, "{error}");
            assert_eq!(database.counts().await, (0, 0));
        }

        #[tokio::test]
        async fn claims_need_an_open_transaction() {
            let database = Database::new(1).await;
            let inbox = inbox::<Pool<AsyncPgConnection>>(&database, 1).await;
            let mut conn = inbox.store().pool().get().await.unwrap();
            let error = inbox.try_claim(&mut conn, id("a")).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");

            let (conn, inbox): (&mut AsyncPgConnection, _) = (&mut conn, &inbox);
            for (fails, is_duplicate) in [(true, false), (false, false), (false, true)] {
                let transaction = transaction!(conn, {
                    assert_eq!(inbox.is_duplicate(conn, id("a")).await.unwrap(), is_duplicate);
                    diesel::sql_query(EFFECT).execute(conn).await?;
                    if fails { Err(Error::RollbackTransaction) } else { Ok(()) }
                });
                assert_eq!(transaction.await.is_err(), fails);
            }
            assert_eq!(database.counts().await, (1, 2));
        }
    }
}
