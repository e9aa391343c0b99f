//! Settings of an application's connection that `SqliteTable::setup` rejects.

use inbox_core::{ErrorKind, Risk};
use inbox_sqlite::SqliteTable;
use inbox_sqlite::rusqlite::Connection;

fn journal_mode(connection: &Connection) -> String {
    let mode = connection.query_row("PRAGMA journal_mode", [], |row| row.get(0));
    mode.unwrap()
}

#[test]
fn setup_rejects_each_risk_until_it_is_accepted_or_its_advice_is_followed() {
    let existing_inbox = SqliteTable::default().setup_sql();
    for (sql, risk) in [
        (&*existing_inbox, Risk::LossOnPowerFailure),
        (
            "PRAGMA journal_mode = wal; PRAGMA synchronous = NORMAL",
            Risk::LossOnPowerFailure,
        ),
        ("PRAGMA synchronous = OFF", Risk::LossOnPowerFailure),
        ("PRAGMA journal_mode = memory", Risk::LossOnCrash),
    ] {
        for (advice, advised_mode) in ["wal", "delete"].into_iter().enumerate() {
            let folder = tempfile::tempdir().unwrap();
            let mut connection = Connection::open(folder.path().join("test.db")).unwrap();
            connection.execute_batch(sql).unwrap();
            let (table, mode) = (SqliteTable::default(), journal_mode(&connection));
            let error = table.setup(&mut connection).unwrap_err();
            let text = error.to_string();
            assert_eq!(error.kind(), ErrorKind::UnsafeServer, "{text}");
            assert!(text.contains(&format!(".accept_risk(Risk::{risk:?})")), "{text}");

            SqliteTable::default().accept_risk(risk).setup(&mut connection).unwrap();
            assert_eq!(journal_mode(&connection), mode);

            let mut pragmas = text.split('`').filter(|part| part.starts_with("PRAGMA"));
            connection.execute_batch(pragmas.nth(advice).unwrap()).unwrap();
            table.setup(&mut connection).unwrap();
            assert_eq!(journal_mode(&connection), advised_mode);
        }
    }
}

#[test]
fn first_setup_replaces_only_the_default_settings() {
    let plain = SqliteTable::default;
    for (table, sql, mode) in [
        (plain(), "", "wal"),
        (plain().accept_risk(Risk::LossOnPowerFailure), "", "delete"),
        (plain(), "PRAGMA synchronous = EXTRA", "delete"),
        (plain(), "PRAGMA journal_mode = truncate", "truncate"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let mut connection = Connection::open(folder.path().join("test.db")).unwrap();
        connection.execute_batch(sql).unwrap();
        table.setup(&mut connection).unwrap();
        assert_eq!(journal_mode(&connection), mode);
    }
}
