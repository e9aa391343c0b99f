//! The warning about writable foreign tables, with real `postgres_fdw` tables that point back to the same server.

use inbox_core::{Inbox, Outcome, Severity, Upkeep};
use inbox_postgres::PostgresInbox;

use crate::database::{Database, id};
use crate::support::driver::{Driver, Sqlx, for_each_driver};
use crate::support::fixture::url_of;

/// Returns a database with the foreign table `remote`, and a store whose role has no privileges on that table yet.
async fn with_foreign_table<D: Driver>() -> (Database, PostgresInbox<D>) {
    let (database, url) = Database::isolated(1).await;
    database.application().await;
    let (options, name) = (database.options(), &database.schema);
    let create = format!(
        "CREATE EXTENSION postgres_fdw;
         CREATE SERVER loopback FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{}', port '{}', dbname '{}');
         CREATE USER MAPPING FOR CURRENT_USER SERVER loopback OPTIONS (user '{name}', password '{name}');
         CREATE FOREIGN TABLE remote (id text) SERVER loopback OPTIONS (table_name 'effects')",
        options.get_host(),
        options.get_port(),
        options.get_database().unwrap(),
    );
    database.run(&create).await;
    let pool = D::connect(&url_of(name, &url), &[database.search_path()], 1).await;
    (database, PostgresInbox::new(pool.unwrap()))
}

/// Returns the list of tables in the warning, or an empty string if the check has no findings.
async fn named_tables(store: &impl Upkeep) -> String {
    let health = store.check().await.unwrap();
    match health.findings() {
        [] => String::new(),
        [warning] if warning.severity == Severity::Warning && warning.problem.contains("foreign tables") => {
            warning.problem.split_once(": ").unwrap().1.to_owned()
        }
        _ => panic!("{health}"),
    }
}

#[tokio::test]
async fn check_warns_only_if_the_role_can_write_a_postgres_fdw_table() {
    let (database, store) = with_foreign_table::<Sqlx>().await;
    for (change, expected) in [
        ("GRANT SELECT ON remote TO $role", ""),
        ("GRANT INSERT ON remote TO $role", "remote"),
        ("ALTER SERVER loopback OPTIONS (updatable 'false')", ""),
        ("ALTER FOREIGN TABLE remote OPTIONS (updatable 'true')", "remote"),
        ("REVOKE INSERT ON remote FROM $role", ""),
        ("GRANT UPDATE (id) ON remote TO $role", "remote"),
        (
            "REVOKE ALL ON remote FROM $role; GRANT DELETE ON remote TO PUBLIC",
            "remote",
        ),
        ("CREATE SCHEMA other; ALTER FOREIGN TABLE remote SET SCHEMA other", ""),
        ("GRANT USAGE ON SCHEMA other TO $role", "other.remote"),
        ("REVOKE ALL ON other.remote FROM PUBLIC", ""),
        (
            "CREATE TABLE parent (id text) PARTITION BY LIST (id); GRANT INSERT ON parent TO $role;
             ALTER TABLE parent ATTACH PARTITION other.remote DEFAULT",
            "other.remote",
        ),
        (
            "DROP TABLE parent; CREATE EXTENSION file_fdw; CREATE SERVER files FOREIGN DATA WRAPPER file_fdw;
             CREATE FOREIGN TABLE log (line text) SERVER files OPTIONS (filename 'unused'); GRANT ALL ON log TO $role",
            "",
        ),
    ] {
        database.run(&change.replace("$role", &database.schema)).await;
        assert_eq!(named_tables(&store).await, expected, "{change}");
    }
}

#[tokio::test]
async fn handler_that_writes_a_postgres_fdw_table_still_runs() {
    let (database, _) = with_foreign_table::<Sqlx>().await;
    let inbox = Inbox::new(PostgresInbox::new(database.pool.clone()), "billing").unwrap();
    assert_eq!(named_tables(inbox.store()).await, "remote");
    inbox.probe().await.unwrap();
    let outcome = inbox.process(id("a"), async |tx| {
        Sqlx::run(tx, "INSERT INTO remote VALUES ('a')").await
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
    assert_eq!(database.counts().await, (1, 1));
}

async fn warning_names_five_tables_and_a_failing_probe_is_ignored<D: Driver>() {
    let (database, store) = with_foreign_table::<D>().await;
    for table in ["a", "b", "c", "d", "e", "f", "g"] {
        let create = format!("CREATE FOREIGN TABLE {table} (id text) SERVER loopback; GRANT ALL ON {table} TO PUBLIC");
        database.run(&create).await;
    }
    assert_eq!(named_tables(&store).await, "a, b, c, d, e, and 2 more");

    database.run("REVOKE SELECT ON pg_foreign_server FROM PUBLIC").await;
    assert_eq!(named_tables(&store).await, "");
}

for_each_driver!(warning_names_five_tables_and_a_failing_probe_is_ignored);
