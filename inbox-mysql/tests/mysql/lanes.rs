//! The cost of lanes, and their search bounds.

use std::time::Duration;

use inbox_core::Pending;
use inbox_core::store::{AfterUpdate, LaneQuota, Take, Update};
use inbox_test_support::OneMessage;

use crate::database::{Database, id};
use crate::messages::{HOUR, park, waiting, work};

const FILL_LANES: &str = "
    INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, available_at, token, lane)
    WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 100)
    SELECT UNHEX(LPAD(HEX(1000 * a.n + b.n), 32, '0')), 'billing', 'waiting', 0, UTC_TIMESTAMP() - INTERVAL 1 DAY, 0,
        CONCAT('lane', a.n % 10) FROM numbers a, numbers b";

#[tokio::test]
async fn closed_lanes_are_not_read() {
    let (database, _turn) = Database::alone().await;
    let inbox = database.inbox().await;
    database.run(FILL_LANES).await;
    park(&inbox, &[waiting("free", "free")], Duration::ZERO).await;

    let before = database.rows_read().await;
    let take = Take::new(10, HOUR).lanes([LaneQuota::new("lane5", 2), LaneQuota::new("", 10)]);
    let taken = inbox.store().take_batch(inbox.group(), &take).await.unwrap();
    assert!(taken.has_named_lanes);
    assert!(
        taken
            .messages
            .iter()
            .map(|pending| &pending.lane)
            .eq(["lane5", "lane5", ""])
    );
    assert_eq!(inbox.store().lanes(inbox.group(), None, 100).await.unwrap().len(), 10);
    // Reading the server's counters and settings counts too, but a lane has 1,000 rows, and ten are closed.
    let rows = database.rows_read().await - before;
    assert!(rows < 2_400, "{rows} rows");
}

#[tokio::test]
async fn handover_to_another_lane_raises_the_due_time() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let mut next = waiting("next", "key");
    next.lane = "low".into();
    park(&inbox, &[waiting("first", "key"), next], Duration::ZERO).await;
    database
        .run("UPDATE inbox_pending SET available_at = available_at - INTERVAL 1 DAY")
        .await;
    assert_eq!(work(&inbox, 10, 10).await, ["first"]);
    let next = inbox.find_pending(id("next")).await.unwrap().unwrap();
    assert!(next.available_at >= Some(next.created_at), "{next:?}");
}

#[tokio::test]
async fn thousand_updates_move_their_messages() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let messages: Vec<_> = (0..1_000).map(|n| waiting(&n.to_string(), &n.to_string())).collect();
    park(&inbox, &messages, Duration::ZERO).await;
    let taken = inbox.store().take(inbox.group(), 1_000, HOUR).await.unwrap();
    let due = AfterUpdate::Due(Duration::ZERO);
    let updates = taken.iter().map(|pending| Update::new(pending.message.lease(), due));
    let mut updates: Vec<_> = updates.map(|update| update.lane("limited")).collect();
    updates[500].token -= 1;
    let valid = inbox.store().update_batch(inbox.group(), &updates).await.unwrap();
    assert!(valid.into_iter().eq((0..1_000).map(|n| n != 500)));
    let moved = "SELECT COUNT(*) FROM inbox_pending WHERE due_lane = 'limited'";
    assert_eq!(database.number(moved).await, 999);
}
