//! `inbox` on data of other schema versions.

use inbox::sqlite::rusqlite::Connection;

use crate::store::Store;

fn execute(store: &Store, sql: &str) {
    Connection::open(store.path("inbox.db"))
        .unwrap()
        .execute_batch(sql)
        .unwrap();
}

fn version_1() -> Store {
    let mut store = Store::new(String::new());
    store.url = format!("sqlite:{}", store.path("inbox.db").display());
    store.table = "inbox_events".into();
    execute(&store, include_str!("../../../inbox-sqlite/tests/fixtures/v1.sql"));
    store
}

#[track_caller]
fn assert_refused(store: &Store, reason: &str) {
    for command in [
        "stats",
        "show a",
        "pending list",
        "pending retry --all",
        "purge --older-than 1d",
        "forget a",
    ] {
        store.run(command.split(' ')).fails(1, reason);
    }
    store.run(["exec", "job", "--", "true"]).fails(125, reason);
    assert_eq!(store.run(["check"]).code, Some(4));
}

#[test]
fn old_data_is_refused_until_setup_has_migrated_it() {
    let store = version_1();
    assert_refused(&store, "run `inbox setup`");

    let setup = store.run(["setup"]);
    assert!(
        setup.stdout.starts_with("Migrated from schema version 1 to "),
        "{setup:?}"
    );
    assert!(setup.stderr.contains(" so far\n"), "{setup:?}");
    assert!(!store.run(["pending", "list", "--dead", "--json"]).json().is_empty());
    assert_eq!(store.run(["setup"]).success(), "The inbox is ready.\n");
}

#[test]
fn the_printed_sql_migrates_the_same_messages() {
    let (by_command, by_sql) = (version_1(), version_1());
    assert_eq!(by_command.run(["setup"]).code, Some(0));
    execute(&by_sql, &by_sql.run(["setup", "--print-sql"]).success());
    let dead_letters = |store: &Store| store.run(["pending", "list", "--dead", "--json"]).json();
    assert_eq!(dead_letters(&by_sql), dead_letters(&by_command));
}

#[test]
fn data_of_a_newer_version_is_refused() {
    let store = Store::sqlite();
    execute(
        &store,
        &format!("UPDATE {}_schema SET version = version + 100", store.table),
    );
    assert_refused(&store, "upgrade the program");
    store.run(["setup"]).fails(1, "upgrade the program");
}
