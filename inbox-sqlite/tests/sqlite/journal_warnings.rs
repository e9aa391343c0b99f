//! The warnings for an application's connection on which a duplicate cannot be made durable.

use inbox_core::ConsumerGroup;
use inbox_sqlite::SqliteTable;
use inbox_sqlite::rusqlite::Connection;
use inbox_test_support::Logs;

use crate::id;

/// Claims a message twice, and returns the only warning.
fn warning_for_duplicate(mut connection: Connection) -> String {
    let (logs, _guard) = Logs::warnings();
    let (table, group) = (SqliteTable::default(), ConsumerGroup::new("billing").unwrap());
    connection.execute_batch(&table.setup_sql()).unwrap();
    for is_new in [true, false] {
        let tx = connection.transaction().unwrap();
        assert_eq!(table.try_claim_in(&tx, &group, id("a")).unwrap().is_new(), is_new);
        tx.commit().unwrap();
    }
    let text = logs.take_text();
    assert_eq!(text.lines().count(), 1, "{text}");
    text
}

#[test]
fn connection_with_a_rollback_journal_is_warned_only_about_its_journal_mode() {
    let folder = tempfile::tempdir().unwrap();
    let connection = Connection::open(folder.path().join("test.db")).unwrap();
    connection.pragma_update(None, "synchronous", "EXTRA").unwrap();
    let warning = warning_for_duplicate(connection);
    assert!(warning.contains("sqlite_not_in_wal_mode"), "{warning}");
    assert!(warning.contains("PRAGMA journal_mode = wal"), "{warning}");
    assert!(
        !warning.contains("UTF-8") && !warning.contains("sqlite_path_not_utf8"),
        "{warning}"
    );
}

// Other systems reject such file names.
#[cfg(target_os = "linux")]
#[test]
fn wal_connection_is_warned_only_about_its_non_utf_8_path() {
    use std::os::unix::ffi::OsStrExt;

    let folder = tempfile::tempdir().unwrap();
    let connection = Connection::open(folder.path().join(std::ffi::OsStr::from_bytes(b"\xff.db"))).unwrap();
    connection.pragma_update(None, "journal_mode", "wal").unwrap();
    let warning = warning_for_duplicate(connection);
    assert!(warning.contains("sqlite_path_not_utf8"), "{warning}");
    assert!(!warning.contains("journal_mode"), "{warning}");
}
