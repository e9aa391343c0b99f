//! Takes messages with ordering keys: the cost, and marks that are missing or wrong.

use std::time::Duration;

use inbox_core::{Inbox, Pending, PendingMessage, Transactions};
use inbox_mysql::{MySqlInbox, sqlx};
use inbox_test_support::OneMessage;

use crate::database::{Database, id};
use crate::messages::{HOUR, park, take, waiting, work};

const MARKED: &str = "SELECT COUNT(*) FROM inbox_pending WHERE is_behind";

fn messages(prefix: &str, count: usize, keys: usize) -> Vec<PendingMessage> {
    let message = |number| waiting(&format!("{prefix}{number}"), &format!("{:05}", number % keys));
    (0..count).map(message).collect()
}

/// Checks that parking, looking up, taking and settling a few messages reads much less than the backlog of 5,000.
async fn assert_is_cheap(database: &Database, inbox: &Inbox<MySqlInbox>) {
    let before = database.rows_read().await;
    park(inbox, &messages("more", 1, 1), Duration::ZERO).await;
    let mut tx = inbox.store().begin().await.unwrap();
    let blocked = inbox
        .store()
        .blocked_keys(&mut tx, inbox.group(), &["00000".into()])
        .await;
    assert_eq!(blocked.unwrap().len(), 1);
    inbox.store().rollback(tx).await.unwrap();
    assert!(!work(inbox, 10, 5).await.is_empty());
    let rows = database.rows_read().await - before;
    assert!(rows < 2_400, "{rows} rows");
}

#[tokio::test]
async fn backlog_is_not_read() {
    for keys in [1, 5_000] {
        let (database, _turn) = Database::alone().await;
        let inbox = database.inbox().await;
        park(&inbox, &messages("due", 5_000, keys), Duration::ZERO).await;
        assert_is_cheap(&database, &inbox).await;
    }
}

#[tokio::test]
async fn blocked_messages_are_not_read() {
    let (database, _turn) = Database::alone().await;
    let inbox = database.inbox().await;
    park(&inbox, &messages("first", 2_500, 2_500), HOUR).await;
    park(&inbox, &messages("blocked", 2_500, 2_500), Duration::ZERO).await;
    // The first take marks them.
    assert!(take(&inbox, 10, 5).await.is_empty());
    park(&inbox, &[waiting("free", "free")], Duration::ZERO).await;
    assert_is_cheap(&database, &inbox).await;
}

/// Messages that are enqueued one by one have no marks.
#[tokio::test]
async fn long_queue_is_marked_once_and_then_costs_as_much_as_a_short_one() {
    let mut costs = Vec::new();
    for length in [1_000, 10_000] {
        let (database, _turn) = Database::alone().await;
        let inbox = database.inbox().await;
        park(&inbox, &messages("m", length, 1), Duration::ZERO).await;
        database.run("UPDATE inbox_pending SET is_behind = FALSE").await;
        let cost = async || (database.rows_read().await, database.statements().await);

        let before = cost().await;
        let first = take(&inbox, 16, 1).await.remove(0);
        assert!(take(&inbox, 16, 1).await.is_empty());
        let after = cost().await;
        let (rows, statements, length) = (after.0 - before.0, after.1 - before.1, length as u64);
        assert!(rows < 6 * length + 3_000, "{rows} rows for {length}");
        assert!(statements < length / 20 + 100, "{statements} statements for {length}");

        assert!(inbox.store().release(&inbox.key(first.id), first.token).await.unwrap());
        let mut rows = Vec::new();
        for number in 0..9 {
            let before = database.rows_read().await;
            assert_eq!(work(&inbox, 16, 1).await, [format!("m{number}")]);
            rows.push(database.rows_read().await - before);
        }
        // Some takes also sweep.
        costs.push(rows.into_iter().min().unwrap());
    }
    assert!(costs[1] <= costs[0] + 200, "{costs:?}");
}

#[tokio::test]
async fn empty_take_does_not_read_delayed_messages() {
    let (database, _turn) = Database::alone().await;
    let inbox = database.inbox().await;
    park(&inbox, &messages("later", 3_000, 1_500), HOUR).await;
    let mut counters = vec![database.rows_read().await, database.rows_read().await];
    for _ in 0..5 {
        assert!(take(&inbox, 100, 100).await.is_empty());
        counters.push(database.rows_read().await);
    }
    // Reading the counters counts, too. So does reading the server's settings, which some takes do.
    let rows: Vec<u64> = counters.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(rows[1..].iter().any(|take| *take < rows[0] + 20), "{rows:?}");
}

/// The other transaction stands for a take or an operator that is stopped in the middle.
#[tokio::test]
async fn marks_are_changed_only_under_the_lock_of_a_guard() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    park(&inbox, &messages("m", 3, 1), Duration::ZERO).await;
    let lock = async |name: &str| {
        let mut tx = database.pool.begin().await.unwrap();
        let lock =
            sqlx::query("SELECT 1 FROM inbox_pending WHERE event_id = ? AND consumer_group = 'billing' FOR UPDATE");
        lock.bind(id(name).as_uuid()).fetch_one(&mut *tx).await.unwrap();
        tx
    };
    database.run("UPDATE inbox_pending SET is_behind = FALSE").await;
    let other = lock("m0").await;
    assert!(take(&inbox, 10, 1).await.is_empty());
    assert_eq!(database.number(MARKED).await, 0);
    other.rollback().await.unwrap();

    // The key cannot be handed over, but others do not wait for that.
    park(&inbox, &[waiting("free", "free")], Duration::ZERO).await;
    let other = lock("m1").await;
    assert_eq!(work(&inbox, 1, 1).await, ["free"]);
    other.rollback().await.unwrap();
    for (name, marked) in [("m0", 1), ("m1", 0), ("m2", 0)] {
        assert_eq!(work(&inbox, 10, 1).await, [name]);
        assert_eq!(database.number(MARKED).await, marked);
    }
}

#[tokio::test]
async fn message_that_is_parked_again_hands_its_key_over() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    park(&inbox, &messages("m", 2, 1), Duration::ZERO).await;
    assert_eq!(database.number(MARKED).await, 1);
    park(&inbox, &messages("m", 1, 1), Duration::ZERO).await;
    assert_eq!(database.number(MARKED).await, 0);
}

#[tokio::test]
async fn messages_without_marks_keep_their_order_and_get_marked() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    park(&inbox, &messages("first", 1, 1), HOUR).await;
    park(&inbox, &messages("blocked", 1_500, 1), Duration::ZERO).await;
    park(&inbox, &[waiting("free", "free")], Duration::ZERO).await;
    database.run("UPDATE inbox_pending SET is_behind = FALSE").await;
    assert_eq!(work(&inbox, 10, 10).await, ["free"]);
    assert_eq!(database.number(MARKED).await, 1_500);

    // Whoever ends a wait unmarks the next message, so no sweep is needed.
    assert!(inbox.discard(id("first0")).await.unwrap());
    assert_eq!(database.number(MARKED).await, 1_499);
    assert_eq!(work(&inbox, 10, 2).await, ["blocked0", "blocked1"]);
    assert_eq!(database.number(MARKED).await, 1_497);
}

#[tokio::test]
async fn message_is_found_after_an_older_program_has_processed_the_one_before_it() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    park(&inbox, &messages("later", 1_200, 1_200), HOUR).await;
    park(&inbox, &[waiting("a", "last"), waiting("b", "last")], Duration::ZERO).await;
    database.run("DELETE FROM inbox_pending WHERE payload = 'a'").await;
    let mut names = Vec::new();
    for _ in 0..3 {
        names.extend(work(&inbox, 10, 1).await);
    }
    assert_eq!(names, ["b"]);
}

#[tokio::test]
async fn handler_does_not_lock_the_next_message() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    park(&inbox, &messages("m", 3, 1), Duration::ZERO).await;
    let first = take(&inbox, 1, 1).await.remove(0);
    let mut tx = inbox.store().begin().await.unwrap();
    inbox
        .store()
        .settle(&mut tx, &inbox.key(first.id), first.token)
        .await
        .unwrap();
    assert!(inbox.discard(id("m1")).await.unwrap());
    assert!(take(&inbox, 10, 10).await.is_empty());
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(work(&inbox, 10, 10).await, ["m2"]);
}
