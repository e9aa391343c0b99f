//! Costs that must not grow with the stored data.

use std::time::Duration;

use inbox_core::{Pending, ScanPage};
use inbox_sqlite::rusqlite::limits::Limit;
use inbox_sqlite::{SqliteInbox, SqliteTable};

use crate::Database;

#[tokio::test]
async fn lists_and_scans_return_long_errors_whole_and_load_no_large_payload() {
    const ERROR_BYTES: usize = 200_000;
    const LARGEST_VALUE: i32 = 300_000;
    let database = Database::new();
    // With this limit, a statement fails if it loads one of the payloads.
    let builder = SqliteInbox::builder().on_connect(|connection| {
        let _ = connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, LARGEST_VALUE);
        Ok(())
    });
    let inbox = database.inbox_with(builder).await;
    let error = "e".repeat(ERROR_BYTES);
    for payload_bytes in [2 * LARGEST_VALUE, 20 * LARGEST_VALUE] {
        let insert = "INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token, error, payload)
                      VALUES (randomblob(16), 'group', 'dead', 1, 0, ?1, zeroblob(?2))";
        database.connect().execute(insert, (&error, payload_bytes)).unwrap();
    }

    let store = inbox.store();
    for limit in [1, 2] {
        let listed = store.list_pending(inbox.group(), None, None, limit).await.unwrap();
        assert_eq!(listed.len(), limit as usize);
        assert!(listed.iter().all(|pending| pending.error == error));

        let page = ScanPage::new(None, None, limit).whole_below(1_000);
        let scanned = store.scan_pending(inbox.group(), page).await.unwrap();
        assert_eq!(scanned.len(), limit as usize);
        assert!(scanned.iter().all(|scanned| scanned.pending.error == error));
    }
}

#[test]
fn repeated_setup_of_a_table_needs_no_write_lock() {
    let database = Database::new();
    let table = SqliteTable::default();
    let mut writer = database.connect();
    table.setup(&mut writer).unwrap();
    writer.execute_batch("BEGIN IMMEDIATE").unwrap();

    let mut starting = database.connect();
    starting.busy_timeout(Duration::ZERO).unwrap();
    assert_eq!(table.setup(&mut starting).map_err(|error| error.kind()), Ok(()));
}
