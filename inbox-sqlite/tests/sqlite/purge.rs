//! The cost of a purge, in instructions of SQLite's virtual machine.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inbox_core::{Inbox, Purge, Upkeep};
use inbox_sqlite::SqliteInbox;
use inbox_sqlite::rusqlite::Connection;

use crate::Database;

/// Opens an inbox with `count` dead letters and twice as many later records. Many records have the same time.
async fn crowded(database: &Database, count: u32, instructions: &Arc<AtomicU64>) -> Inbox<SqliteInbox> {
    let instructions = Arc::clone(instructions);
    let builder = SqliteInbox::builder().on_connect(move |connection: &Connection| {
        let instructions = Arc::clone(&instructions);
        let count = move || {
            instructions.fetch_add(1, Ordering::Relaxed);
            false
        };
        connection.progress_handler(1, Some(count))
    });
    let inbox = database.inbox_with(builder).await;
    let fill = format!(
        "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < 3 * {count})
         INSERT INTO inbox_events (event_id, consumer_group, processed_at) SELECT randomblob(16), 'group', i / {count} FROM n;
         INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token)
         SELECT event_id, consumer_group, 'dead', 1, 0 FROM inbox_events WHERE processed_at = 0"
    );
    database.connect().execute_batch(&fill).unwrap();
    inbox
}

fn in_small_steps() -> Purge {
    Purge::older_than(Duration::from_secs(60)).in_steps_of(NonZeroU32::new(50).unwrap())
}

#[tokio::test]
async fn step_costs_the_same_however_many_records_are_kept_or_deleted() {
    let mut costs = Vec::new();
    for count in [100, 2_000] {
        let (database, instructions) = (Database::new(), Arc::default());
        let inbox = crowded(&database, count, &instructions).await;
        let mut highest = 0;
        instructions.store(0, Ordering::Relaxed);
        let measure = |_| highest = instructions.swap(0, Ordering::Relaxed).max(highest);
        let removed = inbox.purge_with(in_small_steps(), measure).await.unwrap();
        assert_eq!(removed, u64::from(2 * count));
        costs.push(highest);
    }
    assert!(costs[1] < costs[0] * 3 / 2, "{costs:?}");
}

#[tokio::test]
async fn caller_that_ignores_the_cursor_gets_past_dead_letters() {
    for is_of_group in [true, false] {
        let database = Database::new();
        let inbox = crowded(&database, 120, &Arc::default()).await;
        let mut purge = in_small_steps();
        purge.group = is_of_group.then(|| inbox.group().clone());
        let mut steps = Vec::new();
        for _ in 0..5 {
            let step = inbox.store().purge(&purge).await.unwrap();
            steps.push((step.removed, step.more));
        }
        assert_eq!(steps, [(50, true), (50, true), (50, true), (50, true), (40, false)]);
    }
}

#[tokio::test]
async fn age_of_the_newest_record_costs_the_same_however_many_messages_are_pending() {
    let mut costs = Vec::new();
    for count in [100, 1_000] {
        let database = Database::new();
        let instructions = Arc::default();
        let inbox = crowded(&database, count, &instructions).await;
        instructions.store(0, Ordering::Relaxed);
        let age = inbox.store().newest_record_age(inbox.group()).await.unwrap();
        assert!(!age.is_zero());
        costs.push(instructions.load(Ordering::Relaxed));
    }
    assert_eq!(costs[0], costs[1]);
}
