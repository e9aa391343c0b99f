//! While a backup holds a snapshot, takes do not pass the deleted rows each time, and still miss nothing.

use std::time::Duration;

use inbox_core::NewMessage;
use inbox_test_support::{OneMessage, eventually};

use crate::database::sqlx::{Row, raw_sql};
use crate::database::{Database, pool};

const HOUR: Duration = Duration::from_hours(1);

const LEAVE_DELETED_ROWS: &str = "
    INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, available_at, token, message_id, error, subject,
                               origin, headers, payload)
    WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 400)
    SELECT UNHEX(LPAD(HEX(1000 * a.n + b.n), 32, '0')), 'billing', 'waiting', 0, UTC_TIMESTAMP() - INTERVAL 1 DAY, 0, 'a', 'b',
        'c', 'd', '[]', 'e' FROM numbers a, numbers b;
    DELETE FROM inbox_pending";

async fn pages_read(database: &Database) -> u64 {
    let status = raw_sql("SHOW GLOBAL STATUS LIKE 'Innodb_buffer_pool_read_requests'").fetch_one(&database.pool);
    status.await.unwrap().get_unchecked::<String, _>(1).parse().unwrap()
}

#[tokio::test]
async fn takes_skip_deleted_rows_and_find_a_message_behind_their_bounds_in_order() {
    let (database, _turn) = Database::alone().await;
    let (inbox, others) = (database.inbox().await, pool(database.options(), 1).await);
    let begin = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT";
    let snapshot = others.begin_with(begin).await.unwrap();
    database.run(LEAVE_DELETED_ROWS).await;
    let take = async || {
        let taken = inbox.store().take(inbox.group(), 10, HOUR).await.unwrap();
        taken.into_iter().map(|one| one.message.original_id).collect::<Vec<_>>()
    };
    let cost = async || {
        let before = pages_read(&database).await;
        assert_eq!(take().await, [""; 0]);
        pages_read(&database).await - before
    };
    let at_first = cost().await;
    eventually("takes skip the deleted rows", async || cost().await < at_first / 4).await;

    let mut tx = database.pool.begin().await.unwrap();
    let keyed = |name| NewMessage::new(name, "").unwrap().ordering_key("customer");
    let messages = [
        keyed("late"),
        NewMessage::new("late without a key", "").unwrap(),
        keyed("later"),
    ];
    inbox.enqueue_batch(&mut tx, messages).await.unwrap();
    let backdate = "UPDATE inbox_pending SET available_at = available_at - INTERVAL 1 HOUR WHERE message_id <> 'later'";
    raw_sql(backdate).execute(&mut *tx).await.unwrap();
    tx.commit().await.unwrap();
    let mut taken = Vec::new();
    eventually("they are found", async || {
        taken = take().await;
        !taken.is_empty()
    })
    .await;
    assert_eq!(taken, ["late", "late without a key"]);
    snapshot.rollback().await.unwrap();
}
