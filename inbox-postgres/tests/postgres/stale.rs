//! Migrations of the application's tables, after which the prepared statements of handlers are stale.

use std::cell::Cell;
use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{BoxError, Error, ErrorKind, Inbox, Outcome, PendingState, RetryPolicy, Transactions};
use inbox_postgres::{PostgresInbox, PostgresTx, sqlx};
use inbox_test_servers::{PgBouncer, unique_name};
use inbox_test_support::{Logs, eventually};
use sqlx::{Acquire, AssertSqlSafe, raw_sql};

use crate::consumer::{broker, dead_letters, finished, run_during};
use crate::database::{Database, id, write_effect};
use crate::support::driver::{Driver, Sqlx, for_each_driver};

const TABLES: &str =
    "CREATE TABLE customers (name text); CREATE TABLE products (name varchar(5)); CREATE TABLE prices (cents int)";
const STATEMENTS: [&str; 3] = [
    "SELECT * FROM customers",
    "SELECT name FROM products",
    "SELECT * FROM prices",
];

const CHURN_WARNING: &str = "code=postgres_connection_churn";

/// No connection can run this.
const ALWAYS_STALE: &str =
    "CREATE TEMP TABLE t (a int); PREPARE p AS SELECT * FROM t; ALTER TABLE t ADD b int; EXECUTE p";

/// Returns a migration that makes all [`STATEMENTS`] stale, with another `number` each time.
fn migration(number: usize) -> String {
    format!(
        "ALTER TABLE customers ADD c{number} int; ALTER TABLE prices ADD c{number} int; \
         ALTER TABLE products ALTER name TYPE varchar(1{number})"
    )
}

trait Prepares: Driver {
    /// Runs a statement as a handler does, and keeps it prepared.
    async fn run_prepared(tx: &mut PostgresTx<Self>, sql: &'static str) -> Result<(), BoxError>;
}

impl Prepares for Sqlx {
    async fn run_prepared(tx: &mut PostgresTx<Self>, sql: &'static str) -> Result<(), BoxError> {
        sqlx::query(sql).execute(&mut **tx).await?;
        Ok(())
    }
}

#[cfg(feature = "sqlx-0_8")]
impl Prepares for crate::support::driver::OlderSqlx {
    async fn run_prepared(tx: &mut PostgresTx<Self>, sql: &'static str) -> Result<(), BoxError> {
        sqlx_core_0_8::query::query(sql).execute(&mut **tx).await?;
        Ok(())
    }
}

#[cfg(feature = "tokio-postgres")]
impl Prepares for crate::support::driver::TokioPostgres {
    async fn run_prepared(tx: &mut PostgresTx<Self>, sql: &'static str) -> Result<(), BoxError> {
        tx.query(&tx.prepare_cached(sql).await?, &[]).await?;
        Ok(())
    }
}

#[cfg(feature = "sea-orm")]
impl Prepares for crate::support::driver::SeaOrm {
    async fn run_prepared(tx: &mut PostgresTx<Self>, sql: &'static str) -> Result<(), BoxError> {
        use sea_orm::{ConnectionTrait, DbBackend, Statement};

        let statement = Statement::from_sql_and_values(DbBackend::Postgres, sql, []);
        tx.query_all_raw(statement).await?;
        Ok(())
    }
}

#[cfg(feature = "diesel-async")]
mod with_diesel_async {
    use diesel::pg::Pg;
    use diesel::query_builder::{AstPass, QueryFragment, QueryId};
    use diesel_async::AsyncPgConnection;
    use diesel_async::methods::ExecuteDsl;

    use super::{BoxError, PostgresTx, Prepares};

    /// Diesel keeps this prepared, like the queries of its DSL.
    struct Cached(&'static str);

    impl QueryFragment<Pg> for Cached {
        fn walk_ast<'b>(&'b self, mut out: AstPass<'_, 'b, Pg>) -> diesel::QueryResult<()> {
            out.push_sql(self.0);
            Ok(())
        }
    }

    impl QueryId for Cached {
        type QueryId = ();
        const HAS_STATIC_QUERY_ID: bool = false;
    }

    impl Prepares for crate::support::driver::DieselAsync {
        async fn run_prepared(tx: &mut PostgresTx<Self>, sql: &'static str) -> Result<(), BoxError> {
            let conn: &mut AsyncPgConnection = tx;
            ExecuteDsl::execute(Cached(sql), conn).await?;
            Ok(())
        }
    }
}

async fn start<D: Driver>(connections: u32) -> (Database, Inbox<PostgresInbox<D>>) {
    let database = Database::new(1).await;
    database.run(TABLES).await;
    let pool = D::connect(&database.application().await, &[database.search_path()], connections).await;
    let store = PostgresInbox::builder(pool.unwrap()).reset_between_handlers("");
    let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
    (database, inbox)
}

async fn read<D: Prepares>(tx: &mut PostgresTx<D>) -> Result<(), BoxError> {
    for sql in STATEMENTS {
        D::run_prepared(tx, sql).await?;
    }
    Ok(())
}

async fn prepare_on_all_connections<D: Prepares>(store: &PostgresInbox<D>) {
    let mut open = Vec::new();
    for _ in 0..store.pool_size().unwrap() {
        let mut tx = store.begin().await.unwrap();
        read(&mut tx).await.unwrap();
        open.push(tx);
    }
    for tx in open {
        store.commit(tx).await.unwrap();
    }
}

fn increment(count: &Cell<usize>) {
    count.set(count.get() + 1);
}

async fn migration_uses_no_attempt_and_repeats_no_step<D: Prepares>() {
    let (logs, _guard) = Logs::warnings();
    // The lone message can meet every connection.
    for (messages, batch) in [(1, 1), (20, 1), (20, 5)] {
        let (database, inbox) = start::<D>(4).await;
        prepare_on_all_connections(inbox.store()).await;
        database.run(&migration(0)).await;
        let (broker, steps, failures) = (broker(messages), Cell::new(0), Cell::new(0));
        let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1).batch(batch);
        let consumer = consumer.prepare(async |_| {
            increment(&steps);
            Ok::<_, BoxError>(())
        });
        let consumer = consumer.run(async |tx, message, ()| {
            D::run(tx, &format!("INSERT INTO effects VALUES ('{}')", message.id)).await?;
            read(tx).await.inspect_err(|_| increment(&failures))
        });
        run_during(consumer, finished(&broker, &database)).await;
        let expected = i64::try_from(messages).unwrap();
        assert_eq!(database.counts().await, (expected, expected), "batches of {batch}");
        assert_eq!(
            database.number("SELECT count(DISTINCT id) FROM effects").await,
            expected
        );
        assert_eq!(steps.get(), messages);
        assert!((1..=4).contains(&failures.get()), "{failures:?}");
        assert_eq!(logs.count(CHURN_WARNING), 0);
    }
}

for_each_driver!(migration_uses_no_attempt_and_repeats_no_step);

/// The pool has more connections than the policy has attempts.
async fn process_runs_again_on_another_connection<D: Prepares>() {
    let (database, inbox) = start::<D>(3).await;
    let inbox = inbox.with_retry(RetryPolicy::default().with_attempts(2.try_into().unwrap()));
    prepare_on_all_connections(inbox.store()).await;
    database.run(&migration(0)).await;
    let runs = Cell::new(0);
    let outcome = inbox.process(id("a"), async |tx| {
        increment(&runs);
        D::run(tx, "INSERT INTO effects VALUES ('a')").await?;
        read(tx).await
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
    assert_eq!(database.counts().await, (1, 1));
    assert!(runs.get() > 1);
}

for_each_driver!(process_runs_again_on_another_connection);

/// A statement prepared with SQL shows whether the connection is still the same.
async fn unsupported_statements_and_conflicts_keep_the_connection<D: Driver>() {
    let (_database, inbox) = start::<D>(1).await;
    let runs = Cell::new(0);
    let run = async |inbox: &Inbox<PostgresInbox<D>>, sql: &str| {
        let outcome = inbox.process(id(sql), async |tx| {
            increment(&runs);
            D::run(tx, sql).await
        });
        outcome.await.map(drop).map_err(|error| error.kind())
    };
    run(&inbox, "PREPARE same AS SELECT").await.unwrap();
    assert_eq!(run(&inbox, UNSUPPORTED).await, Err(ErrorKind::Handler));
    assert_eq!(runs.get(), 2);
    let once = inbox.clone().with_retry(RetryPolicy::never());
    let conflict = run(&once, "DO 'BEGIN RAISE serialization_failure; END'").await;
    assert_eq!(conflict, Err(ErrorKind::Conflict));
    run(&once, "EXECUTE same").await.unwrap();
}

for_each_driver!(unsupported_statements_and_conflicts_keep_the_connection);

/// Its error has the same SQLSTATE as that of a stale statement.
const UNSUPPORTED: &str = "SELECT count(*) FROM effects FOR UPDATE";

#[tokio::test]
async fn statements_that_never_work_use_their_attempts() {
    for (sql, runs_per_attempt) in [(UNSUPPORTED, 1), (ALWAYS_STALE, 3)] {
        let (database, inbox) = start::<Sqlx>(2).await;
        let (broker, runs) = (broker(1), Cell::new(0));
        let handler = async |tx: &mut PostgresTx| {
            increment(&runs);
            raw_sql(sql).execute(&mut **tx).await.map(drop)
        };
        let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(2);
        let consumer = consumer.backoff(Duration::from_millis(1), Duration::from_millis(1));
        run_during(
            consumer.run(async |tx, _| handler(tx).await),
            finished(&broker, &database),
        )
        .await;
        assert_eq!(inbox.list_pending(PendingState::Dead, None, 9).await.unwrap().len(), 1);
        assert_eq!(runs.take(), 2 * runs_per_attempt, "{sql}");

        let error = inbox.process(id("a"), handler).await.unwrap_err();
        assert_eq!((error.kind(), runs.get()), (ErrorKind::Handler, runs_per_attempt));
        let code = error.downcast_ref().and_then(sqlx::Error::as_database_error);
        assert_eq!(code.unwrap().code().unwrap(), "0A000");
    }
}

#[tokio::test]
async fn handler_that_must_not_run_again_only_loses_its_connection() {
    let (_database, inbox) = start::<Sqlx>(1).await;
    let once = inbox.clone().with_retry(RetryPolicy::never());
    let keep: fn(sqlx::Error) -> BoxError = Into::into;
    let poison: fn(sqlx::Error) -> BoxError = |error| Error::poison(error).into();
    for (inbox, convert, kind) in [(&once, keep, ErrorKind::Conflict), (&inbox, poison, ErrorKind::Poison)] {
        let runs = Cell::new(0);
        let outcome = inbox.process(id("a"), async |tx| {
            increment(&runs);
            // On the same connection, the second `PREPARE` would fail in another way.
            raw_sql(ALWAYS_STALE).execute(&mut **tx).await.map_err(convert)
        });
        let error = outcome.await.unwrap_err();
        assert_eq!((error.kind(), runs.get()), (kind, 1));
        assert!(error.details().contains("cached plan"), "{error:?}");
    }
}

#[tokio::test]
async fn stale_statement_is_found_in_a_savepoint_and_behind_an_error_of_the_inbox() {
    let (database, inbox) = start::<Sqlx>(1).await;
    prepare_on_all_connections(inbox.store()).await;
    database.run(&migration(0)).await;
    let inbox = inbox.with_retry(RetryPolicy::default().with_attempts(2.try_into().unwrap()));
    let outcome = inbox.process(id("a"), async |tx| {
        let mut savepoint = tx.begin().await.map_err(Error::transient)?;
        for sql in STATEMENTS {
            sqlx::query(sql)
                .execute(&mut *savepoint)
                .await
                .map_err(Error::transient)?;
        }
        savepoint.commit().await.map_err(Error::transient)
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
}

/// The statement stays with the server process, so PgBouncer has to close its own connection too.
async fn pooler_replaces_its_stale_connection<D: Prepares>() {
    let database = Database::new(1).await;
    database.inbox().await;
    database.run(TABLES).await;
    let (options, search) = (database.options(), format!("SET {}", database.search_path()));
    let bouncer = PgBouncer::before(options.get_host(), options.get_port(), 1, Some(&search));
    let store = PostgresInbox::builder(D::connect(&bouncer.url(), &[], 1).await.unwrap());
    let inbox = Inbox::new(store.prepared_statements(false).build().unwrap(), "billing").unwrap();
    for round in 0..2 {
        let outcome = inbox.process(id(round.to_string()), async |tx| {
            read(tx).await?;
            D::run(tx, "INSERT INTO effects VALUES (pg_backend_pid())").await
        });
        assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
        database.run(&migration(round)).await;
    }
    assert_eq!(database.counts().await, (2, 2));
    assert_eq!(database.number("SELECT count(DISTINCT id) FROM effects").await, 2);
}

for_each_driver!(pooler_replaces_its_stale_connection);

#[tokio::test]
async fn stale_statement_of_the_store_is_no_fault_of_the_schema() {
    let (database, inbox) = start::<Sqlx>(1).await;
    inbox.probe().await.unwrap();
    database
        .run("ALTER TABLE inbox_pending ALTER subject TYPE varchar(999)")
        .await;
    let error = inbox.probe().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    inbox.probe().await.unwrap();
}

/// Reconnecting must continue past the threshold of the churn warning.
#[tokio::test]
async fn five_migrations_within_a_minute_use_no_attempt_with_a_pool_of_two() {
    let (database, inbox) = start::<Sqlx>(2).await;
    let (broker, failures) = (broker(0), Cell::new(0));
    let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1);
    let consumer = consumer.run(async |tx, message| {
        write_effect(tx, &message.original_id).await?;
        read(tx).await.inspect_err(|_| increment(&failures))
    });
    run_during(consumer, async {
        for round in 0..5 {
            prepare_on_all_connections(inbox.store()).await;
            database.run(&migration(round)).await;
            failures.set(0);
            eventually("both connections are replaced", async || {
                broker.publish("orders", &unique_name(), "");
                finished(&broker, &database).await;
                assert!(dead_letters(&inbox).await.is_empty(), "migration {round}");
                failures.get() == 2
            })
            .await;
        }
    })
    .await;
    let (records, effects) = database.counts().await;
    assert_eq!(records, effects);
}

/// Creates two tenant schemas, and migrates only the first.
async fn partly_migrated_tenants() -> [Database; 2] {
    let tenants = [Database::new(1).await, Database::new(1).await];
    for tenant in &tenants {
        tenant.run(TABLES).await;
    }
    tenants[0].run(&migration(0)).await;
    tenants
}

/// Consumes 40 messages that switch between the tenants. Returns how many handler runs failed.
async fn consume_for_tenants(database: &Database, tenants: &[Database; 2], sql: fn(&str) -> String) -> usize {
    let (inbox, broker, failures) = (database.inbox().await, broker(0), Cell::new(0));
    // Switch every second message, so that alternating connections do not each stick to one tenant.
    for number in 0..40 {
        broker.publish(&tenants[number / 2 % 2].schema, &unique_name(), "");
    }
    let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1);
    let consumer = consumer.run(async |tx, message| {
        let tenant = tenants.iter().find(|tenant| tenant.schema == message.subject).unwrap();
        raw_sql(AssertSqlSafe(tenant.switch_sql())).execute(&mut **tx).await?;
        let result = sqlx::query(AssertSqlSafe(sql(&tenant.schema))).execute(&mut **tx).await;
        result.map(drop).inspect_err(|_| increment(&failures))
    });
    run_during(consumer, finished(&broker, database)).await;
    assert!(dead_letters(&inbox).await.is_empty());
    failures.get()
}

#[tokio::test]
async fn connection_churn_warns_until_all_tenants_are_migrated() {
    let (logs, _guard) = Logs::warnings();
    let (database, tenants) = (Database::new(2).await, partly_migrated_tenants().await);
    let unqualified = |_: &str| "SELECT * FROM customers".to_owned();
    assert!(consume_for_tenants(&database, &tenants, unqualified).await > 5);
    assert_eq!(logs.count_lines(&[CHURN_WARNING, "more than 4 ", "search_path"]), 1);

    tenants[1].run(&migration(0)).await;
    assert!(consume_for_tenants(&database, &tenants, unqualified).await <= 2);
    assert_eq!(logs.count(CHURN_WARNING), 1);
}

#[tokio::test]
async fn qualified_table_names_prevent_connection_churn() {
    let (logs, _guard) = Logs::warnings();
    let (database, tenants) = (Database::new(2).await, partly_migrated_tenants().await);
    let qualified = |schema: &str| format!("SELECT * FROM {schema}.customers, {schema}.products");
    assert_eq!(consume_for_tenants(&database, &tenants, qualified).await, 0);
    assert_eq!(logs.count(CHURN_WARNING), 0);
}
