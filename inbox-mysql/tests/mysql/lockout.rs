//! The statements of version 0.1.10, which may still be running when a newer program migrates the tables.

use inbox_core::{Inbox, PendingState, SchemaVersion, Upkeep};
use inbox_mysql::MySqlInbox;
use inbox_mysql::sqlx::mysql::MySqlDatabaseError;
use inbox_mysql::sqlx::{AssertSqlSafe, raw_sql};
use inbox_test_support::OneMessage;

use crate::database::{Database, pool};
use crate::messages::HOUR;

/// Version 0.1.10 does not know this error, so its consumers wait and retry.
const OUT_OF_RANGE: u16 = 1690;

const NEXT_TOKEN: &str =
    "GREATEST(token + 1, TIMESTAMPDIFF(MICROSECOND, TIMESTAMP'1970-01-01 00:00:00', UTC_TIMESTAMP(6)))";

fn id(number: u8) -> String {
    format!("x'{number:02x}{}'", "0".repeat(30))
}

fn insert(number: u8, state: &str, token: u32) -> String {
    format!(
        "INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, available_at, token, published_at, \
             is_behind, ordering_key, message_id, error, subject, origin, headers, payload) \
         VALUES ({}, 'old', '{state}', 0, UTC_TIMESTAMP(6), {token}, NULL, false, NULL, x'', x'', x'', x'', '[]', x'')",
        id(number)
    )
}

fn update(number: u8, changes: &str) -> String {
    format!(
        "UPDATE inbox_pending p FORCE INDEX (PRIMARY) SET {changes} WHERE event_id IN ({}) AND consumer_group = 'old'",
        id(number)
    )
}

fn lease(number: u8) -> String {
    let changes = format!(
        "attempts = attempts + 1, token = {NEXT_TOKEN}, available_at = UTC_TIMESTAMP(6) + INTERVAL 0 MICROSECOND, \
         state = IF(state = 'waiting', 'running', state), is_behind = FALSE"
    );
    update(number, &changes)
}

#[tokio::test]
async fn old_consumer_cannot_dequeue_but_can_enqueue_and_finish_its_messages() {
    let database = Database::new(1).await;
    database.run(include_str!("../fixtures/d99447e.sql")).await;
    for sql in [insert(1, "waiting", 0), insert(2, "waiting", 0), lease(2)] {
        database.run(&sql).await;
    }
    // With a binary log, this user could not create a trigger.
    let user = database.create_user(&[]).await;
    let grant = "GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER";
    database.run(&format!("{grant} ON {}.* TO {user}", database.name)).await;
    let store = MySqlInbox::new(pool(database.options().username(&user), 2).await);
    let inbox = Inbox::new(store, "old").unwrap();
    inbox.setup().await.unwrap();
    assert_eq!(
        inbox.store().schema_version().await.unwrap(),
        Some(SchemaVersion::CURRENT)
    );
    let old_version = "SELECT COUNT(*) FROM information_schema.tables \
                       WHERE table_schema = DATABASE() AND table_comment = 'inbox schema version 3'";
    assert_eq!(database.number(old_version).await, 1);

    for sql in [
        insert(3, "waiting", 0),
        insert(4, "running", 7),
        insert(5, "leased", 0),
        lease(5),
        update(2, "available_at = UTC_TIMESTAMP(6)"),
        "SELECT event_id FROM inbox_pending FORCE INDEX (by_turn, by_due_time, by_ordering_key)".into(),
    ] {
        database.run(&sql).await;
    }
    for number in 1..=4 {
        let error = raw_sql(AssertSqlSafe(lease(number))).execute(&database.pool).await;
        let error = error.unwrap_err().into_database_error().unwrap();
        assert!(error.message().contains("upgrade this program"), "{error}");
        assert_eq!(error.downcast_ref::<MySqlDatabaseError>().number(), OUT_OF_RANGE);
    }
    let fail = format!("error = 'failed', available_at = UTC_TIMESTAMP(6), token = {NEXT_TOKEN}, state = 'waiting'");
    database.run(&update(2, &fail)).await;

    let taken = inbox.store().take(inbox.group(), 10, HOUR).await.unwrap();
    let states: Vec<_> = taken.iter().map(|pending| pending.state).collect();
    let waiting = PendingState::Waiting;
    assert_eq!(states, [PendingState::Running, waiting, waiting, waiting]);
}
