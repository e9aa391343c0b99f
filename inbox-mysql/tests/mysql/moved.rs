//! Tables that a tool has copied, and other ways in which rows get hidden or out of order.

use std::time::Duration;

use futures_util::future::join_all;
use inbox_core::Upkeep;

use crate::database::{Database, assert_nothing_to_fix};
use crate::messages::{park, waiting, work};

/// Unlike a sequence, the counter of InnoDB follows the rows, so there is nothing to repair.
#[tokio::test]
async fn new_messages_come_after_copied_ones() {
    let (old, new) = (Database::new(1).await, Database::new(1).await);
    park(&old.inbox().await, &[waiting("older", "key")], Duration::ZERO).await;
    let inbox = new.inbox().await;
    let columns = "event_id, consumer_group, state, attempts, token, available_at, ordering_key, payload";
    new.run(&format!(
        "INSERT INTO inbox_events SELECT * FROM {0}.inbox_events; \
         INSERT INTO inbox_pending ({columns}, position) SELECT {columns}, 1000 FROM {0}.inbox_pending",
        old.name
    ))
    .await;
    assert_nothing_to_fix(&inbox.store().check().await.unwrap());
    park(&inbox, &[waiting("newer", "key")], Duration::ZERO).await;
    assert_eq!(work(&inbox, 2, 2).await, ["older", "newer"]);
}

#[tokio::test]
async fn check_reports_what_hides_rows() {
    let cases = [
        (
            "ALTER TABLE inbox_pending DROP KEY by_ordering_key, DROP blocked_key; \
             ALTER TABLE inbox_pending ADD blocked_key VARBINARY(2000), \
                 ADD KEY by_ordering_key (consumer_group, blocked_key, position)",
            "blocked_key",
        ),
        (
            "ALTER TABLE inbox_pending MODIFY due_lane VARBINARY(255) NOT NULL DEFAULT ''",
            "due_lane",
        ),
        (
            "ALTER TABLE inbox_pending MODIFY position BIGINT NOT NULL DEFAULT 0",
            "position",
        ),
        (
            "CREATE TRIGGER later BEFORE INSERT ON inbox_pending FOR EACH ROW SET NEW.available_at = '2999-01-01'",
            "triggers",
        ),
        (
            "RENAME TABLE inbox_events TO records; \
             CREATE VIEW inbox_events AS SELECT * FROM records WHERE consumer_group <> 'billing'",
            "inbox_events",
        ),
        (
            "INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token, position) \
             VALUES (x'01', 'billing', 'dead', 0, 0, 1000); \
             CREATE TRIGGER earlier BEFORE INSERT ON inbox_pending FOR EACH ROW SET NEW.position = 5",
            "after the older ones",
        ),
        ("SET sql_select_limit = 50", "sql_select_limit"),
    ];
    join_all(cases.map(async |(change, expected)| {
        let database = Database::new(1).await;
        let inbox = database.inbox().await;
        database.run(change).await;
        let health = inbox.store().check().await.unwrap();
        assert!(
            !health.is_healthy() && health.to_string().contains(expected),
            "{change}: {health}"
        );
    }))
    .await;
}

#[tokio::test]
async fn check_reports_an_index_that_only_the_purge_needs() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    database.run("ALTER TABLE inbox_events DROP KEY by_age").await;
    let health = inbox.store().check().await.unwrap();
    assert!(health.is_healthy() && health.to_string().contains("by_age"), "{health}");
}
