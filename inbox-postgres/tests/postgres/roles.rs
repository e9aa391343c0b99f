//! Sessions that change their role, and tables that a role cannot see in full.

use inbox_consumer::Consumer;
use inbox_core::{ErrorKind, Inbox, Outcome, Upkeep};
use inbox_postgres::PostgresInbox;
use inbox_test_servers::postgres_url;

use crate::consumer::{broker, dead_letters, finished, run_during};
use crate::database::{Database, Store, id, store_for_batches, write_effect};
use crate::support::driver::{Driver, Sqlx, for_each_driver};
use crate::support::fixture::url_of;

/// Creates a role that can do nothing but become the application's role, and returns its URL.
async fn login(database: &Database) -> String {
    database.application().await;
    let (role, login) = (&database.schema, format!("login_{}", database.schema));
    database
        .run(&format!("CREATE ROLE {login} LOGIN PASSWORD '{login}' IN ROLE {role}"))
        .await;
    url_of(&login, &postgres_url())
}

/// In a batch of six, the handler runs `first` for each message. For one, it also commits and ignores the error.
async fn assert_commit_repeats_no_effect(database: &Database, pool: Sqlx, first: &str) {
    let (inbox, broker) = (Inbox::new(store_for_batches(pool), "billing").unwrap(), broker(6));
    let consumer = Consumer::new(broker.clone(), inbox.clone()).batch(6).attempts(1);
    let consumer = consumer.run(async |tx, message| {
        Sqlx::run(tx, first).await?;
        if message.original_id == "2" {
            let _ = Sqlx::run(tx, "COMMIT").await;
        }
        Ok::<_, inbox_core::BoxError>(write_effect(tx, &message.original_id).await?)
    });
    run_during(consumer, finished(&broker, database)).await;
    assert_eq!(dead_letters(&inbox).await, ["2"], "{first}");
    assert_eq!(database.counts().await, (6, 5), "{first}");
    assert_eq!(
        database.number("SELECT count(DISTINCT id) FROM effects").await,
        5,
        "{first}"
    );
}

#[tokio::test]
async fn commit_in_a_batch_repeats_no_effect_after_a_change_of_role() {
    let cases = ["", "SET ROLE", "SET LOCAL ROLE", "SET SESSION AUTHORIZATION"].map(async |change| {
        let database = Database::new(1).await;
        let (mut url, role) = (login(&database).await, &database.schema);
        let (mut options, mut first) = (vec![database.search_path()], format!("{change} {role}"));
        match change {
            "" => {
                options.push(format!("role={role}"));
                first = "SELECT 'the pool has set the role'".into();
            }
            "SET SESSION AUTHORIZATION" => url = postgres_url(),
            _ => {}
        }
        let pool = <Sqlx as Driver>::connect(&url, &options, 2).await.unwrap();
        assert_commit_repeats_no_effect(&database, pool, &first).await;
    });
    futures_util::future::join_all(cases).await;
}

#[tokio::test]
async fn commit_in_a_batch_repeats_no_effect_if_sessions_may_not_be_ended() {
    let (database, url) = Database::isolated(1).await;
    database.application().await;
    database
        .run("REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC")
        .await;
    let pool = <Sqlx as Driver>::connect(&url_of(&database.schema, &url), &[database.search_path()], 2).await;
    assert_commit_repeats_no_effect(&database, pool.unwrap(), "SELECT").await;
}

/// The pool has a single connection, and sets its role.
async fn connection_that_cannot_claim_is_replaced<D: Driver>() {
    let database = Database::new(1).await;
    let (url, role) = (login(&database).await, &database.schema);
    database
        .run(&format!(
            "CREATE ROLE guest_{role} ROLE {role}; GRANT USAGE ON SCHEMA {role} TO guest_{role}"
        ))
        .await;
    let pool = D::connect(&url, &[database.search_path(), format!("role={role}")], 1).await;
    let inbox = Inbox::new(PostgresInbox::new(pool.unwrap()), "billing").unwrap();
    let process = async |sql: &str| inbox.process(id(sql), async |tx| D::run(tx, sql).await).await;

    for sql in [
        "SET default_transaction_read_only = on",
        &format!("SET ROLE guest_{role}"),
    ] {
        assert_eq!(process(sql).await.unwrap(), Outcome::Processed(()));
    }
    // A driver that sends the claim with `BEGIN` already tries another connection here.
    if let Err(error) = process("SELECT 1").await {
        assert_eq!(error.kind(), ErrorKind::Denied);
    }
    assert_eq!(process("SELECT 2").await.unwrap(), Outcome::Processed(()));
}

for_each_driver!(connection_that_cannot_claim_is_replaced);

#[tokio::test]
async fn check_reports_row_security_that_can_hide_rows() {
    const ALL: &str = "CREATE POLICY a ON $table USING (true)";
    let database = Database::new(1).await;
    let pool = <Sqlx as Driver>::connect(&database.application().await, &[database.search_path()], 1).await;
    let store = Store::new(pool.unwrap());
    for table in ["inbox_events", "inbox_pending"] {
        for (policies, can_hide) in [
            ([ALL, ""], false),
            (
                [
                    "CREATE POLICY a ON $table TO $role USING (true)",
                    "CREATE POLICY b ON $table USING (false)",
                ],
                false,
            ),
            (
                [
                    "CREATE POLICY a ON $table USING (consumer_group NOT LIKE '%outbox') WITH CHECK (true)",
                    "",
                ],
                true,
            ),
            (
                [ALL, "CREATE POLICY b ON $table AS RESTRICTIVE FOR DELETE USING (false)"],
                true,
            ),
            (["CREATE POLICY a ON $table TO pg_monitor USING (true)", ""], true),
        ] {
            let sql = format!(
                "ALTER TABLE $table ENABLE ROW LEVEL SECURITY; DROP POLICY IF EXISTS a ON $table; \
                 DROP POLICY IF EXISTS b ON $table; {}",
                policies.join(";")
            );
            database
                .run(&sql.replace("$table", table).replace("$role", &database.schema))
                .await;
            let health = store.check().await.unwrap();
            assert_eq!(health.is_healthy(), !can_hide, "{policies:?}: {health}");
            let expected = format!("can hide rows of {table}");
            assert_eq!(
                health.to_string().contains(&expected),
                can_hide,
                "{policies:?}: {health}"
            );
        }
        database
            .run(&format!("ALTER TABLE {table} DISABLE ROW LEVEL SECURITY"))
            .await;
    }
}

/// PostgreSQL skips such a schema without an error. In new tables, each processed message would be new again.
#[tokio::test]
async fn setup_does_not_replace_tables_in_a_schema_that_the_role_may_not_use() {
    let database = Database::new(1).await;
    let (url, name) = (database.application().await, &database.schema);
    let revoke = format!("CREATE SCHEMA next_{name} AUTHORIZATION {name}; REVOKE USAGE ON SCHEMA {name} FROM {name}");
    database.run(&revoke).await;
    let pool = <Sqlx as Driver>::connect(&url, &[format!("search_path={name},next_{name}")], 1).await;
    let error = Store::new(pool.unwrap()).setup().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(
        error.to_string().contains(&format!("USAGE on the schema {name}")),
        "{error}"
    );
}
