//! The triggers that maintain the table of heads.

use inbox_core::{NewMessage, Transactions, Upkeep};
use inbox_sqlite::SqliteTable;
use inbox_sqlite::rusqlite::Connection;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use crate::Database;

const STORED: &str = "SELECT position, state, available_at, lane FROM inbox_pending_heads ORDER BY position";
const EXPECTED: &str = "
    SELECT position, state, available_at, iif(state = 'waiting', lane, '') FROM inbox_pending message
    WHERE state IN ('waiting', 'running') AND NOT EXISTS (
        SELECT 1 FROM inbox_pending WHERE state IN ('waiting', 'running') AND position < message.position
            AND consumer_group = message.consumer_group AND ordering_key = message.ordering_key)
    ORDER BY position";

prop_compose! {
    /// A statement that changes one or several pending messages.
    fn change()(
        kind in 0..6,
        id in 10..22,
        group in 0..2,
        key in select(&["NULL", "'a'", "'b'"]),
        state in select(&["waiting", "running", "dead"]),
        time in 0..1_000,
        more in 0..3,
    ) -> String {
        let rows = format!("consumer_group = '{group}' AND event_id BETWEEN x'{id}' AND x'{}'", id + more);
        match kind {
            0 => format!("DELETE FROM inbox_pending WHERE {rows}"),
            1 => format!("UPDATE inbox_pending SET state = '{state}', available_at = {time} WHERE {rows}"),
            2 => format!("UPDATE inbox_pending SET lane = '{time}' WHERE {rows}"),
            _ => format!(
                "REPLACE INTO inbox_pending (event_id, consumer_group, ordering_key, state, available_at, attempts, token)
                 VALUES (x'{id}', '{group}', {key}, '{state}', {time}, 0, 0)"
            ),
        }
    }
}

fn heads(connection: &Connection, query: &str) -> Vec<(i64, String, i64, String)> {
    let mut statement = connection.prepare_cached(query).unwrap();
    let rows = statement.query_map([], |row| row.try_into()).unwrap();
    rows.map(Result::unwrap).collect()
}

/// This happens if the tables are copied one by one, or without their triggers.
#[tokio::test]
async fn heads_that_do_not_match_the_messages_are_reported_and_repaired() {
    for damage in [
        "DELETE FROM inbox_pending_heads",
        "UPDATE inbox_pending_heads SET position = position + 1",
        "UPDATE inbox_pending_heads SET available_at = available_at + 1000000",
        "INSERT INTO inbox_pending_heads VALUES (99, 'group', NULL, 'waiting', 0, '')",
        "UPDATE inbox_pending_heads SET lane = 'low'",
    ] {
        let database = Database::new();
        let inbox = database.inbox().await;
        let (store, connection) = (inbox.store(), database.connect());
        let mut tx = store.begin().await.unwrap();
        for name in ["first", "second"] {
            let message = NewMessage::new(name, "").unwrap().ordering_key("customer");
            let _ = inbox.enqueue(&mut tx, message).await.unwrap();
        }
        store.commit(tx).await.unwrap();
        assert_eq!(store.check().await.unwrap().findings(), []);
        connection.execute_batch(damage).unwrap();
        assert!(!store.check().await.unwrap().is_healthy(), "{damage}");
        store.setup().await.unwrap();
        assert_eq!(store.check().await.unwrap().findings(), [], "{damage}");
        assert_eq!(heads(&connection, STORED), heads(&connection, EXPECTED), "{damage}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(16) })]

    #[test]
    fn heads_are_the_first_active_messages_of_their_keys(
        changes in prop::collection::vec(change(), 150),
        has_key_index: bool,
    ) {
        let mut connection = Connection::open_in_memory().unwrap();
        SqliteTable::new("inbox_events").unwrap().setup(&mut connection).unwrap();
        // Existing databases can have it.
        if has_key_index {
            let index = "CREATE UNIQUE INDEX keys ON inbox_pending_heads (ordering_key, consumer_group)";
            connection.execute_batch(index).unwrap();
        }
        for change in changes {
            connection.execute_batch(&change).unwrap();
            prop_assert_eq!(heads(&connection, STORED), heads(&connection, EXPECTED), "{}", change);
        }
    }
}
