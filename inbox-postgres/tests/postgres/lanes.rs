//! A dequeue reads and locks only what it needs, however many messages other lanes hold.

use inbox_core::{Inbox, LaneQuota, Pending, Take, Taken};

use crate::database::{Database, Store};
use crate::plans::{PAGES_READ, with_empty_statistics};
use crate::without_keys::HOUR;

/// Inserts due messages. `lane` and `key` are SQL expressions of the message's number `n`.
pub(crate) async fn fill(database: &Database, count: usize, lane: &str, key: &str) {
    let insert = format!(
        "INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token, available_at, lane, ordering_key)
         SELECT md5(random()::text)::uuid, 'billing', 'waiting', 0, 0, clock_timestamp(), {lane}, {key}
         FROM generate_series(1, {count}) n"
    );
    database.run(&insert).await;
}

pub(crate) async fn take(inbox: &Inbox<Store>, limit: u32, lanes: &[impl AsRef<str>], quota: u32) -> Taken {
    let take = Take::new(limit, HOUR).lanes(lanes.iter().map(|lane| LaneQuota::new(lane.as_ref(), quota)));
    inbox.store().take_batch(inbox.group(), &take).await.unwrap()
}

#[tokio::test]
async fn flood_in_a_closed_lane_is_not_read() {
    for key in ["NULL", "'key ' || random()"] {
        let database = Database::new(1).await;
        let inbox = with_empty_statistics(&database).await;
        fill(&database, 30_000, "'lane 30 closed'", key).await;
        fill(&database, 640, "'lane ' || n % 64", key).await;
        fill(&database, 10, "''", key).await;
        let listed: Vec<String> = (0..64).map(|number| format!("lane {number}")).collect();

        for analysis in ["", "ANALYZE inbox_pending"] {
            database.run(analysis).await;
            let at_start = database.statistic(PAGES_READ).await;
            let from_default = take(&inbox, 2, &[""], 2).await;
            assert!(from_default.messages.len() == 2 && from_default.has_named_lanes);
            let after_default = database.statistic(PAGES_READ).await;
            let from_list = take(&inbox, 3, &listed, 2).await.messages;
            let lanes: Vec<&str> = from_list.iter().map(|pending| &*pending.lane).collect();
            assert_eq!(lanes, ["lane 0", "lane 0", "lane 1"]);
            let after_list = database.statistic(PAGES_READ).await;
            assert_eq!(inbox.store().lanes(inbox.group(), None, 100).await.unwrap().len(), 65);
            let after_lanes = database.statistic(PAGES_READ).await;
            // With ordering keys, the first take also sweeps a thousand of them.
            let most = if key == "NULL" { 100 } else { 4_000 };
            let pages = [
                after_default - at_start,
                after_list - after_default,
                after_lanes - after_list,
            ];
            assert!(
                pages[0] < most && pages[1] < 300 + most && pages[2] < 300,
                "{key}, {analysis}: {pages:?}"
            );
        }
    }
}

/// A rival would skip locked messages. A lock leaves its transaction's id in `xmax`.
#[tokio::test]
async fn list_of_lanes_locks_only_the_messages_that_it_leases() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    fill(&database, 300, "'lane ' || n % 3", "NULL").await;
    let taken = take(&inbox, 15, &["lane 2", "lane 0", "lane 1"], 10).await;
    assert_eq!(taken.messages.len(), 15);
    let locked = "SELECT count(*) FROM inbox_pending WHERE state = 'waiting' AND xmax::text <> '0'";
    assert_eq!(database.number(locked).await, 0);
}
