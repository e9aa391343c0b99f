//! Each lane has its own scan bound.

use std::time::{Duration, Instant};

use inbox_core::{Lease, Pending, Priority, Transactions};
use inbox_test_support::eventually;

use super::{Backup, DELETED, ENTRIES_READ, KEY, message, names};
use crate::lanes::{fill, take};

impl Backup {
    /// Takes and finishes all messages of these lanes, and returns their names.
    async fn drain(&self, lanes: &[&str]) -> Vec<String> {
        let taken = take(&self.inbox, u32::MAX / 2, lanes, u32::MAX).await.messages;
        let leases: Vec<Lease> = taken.iter().map(|pending| pending.message.lease()).collect();
        self.inbox
            .store()
            .finish_batch(self.inbox.group(), &leases)
            .await
            .unwrap();
        names(&taken)
    }

    /// Leaves many deleted rows in the lane `high`, and waits until takes no longer read them.
    async fn until_high_is_bounded(&self) {
        fill(&self.database, DELETED, "'high'", "NULL").await;
        eventually("takes skip the lane's deleted rows", async || {
            fill(&self.database, 50, "'high'", "NULL").await;
            let before = self.database.statistic(ENTRIES_READ).await;
            assert!(!self.drain(&["high", "empty"]).await.is_empty());
            let read = self.database.statistic(ENTRIES_READ).await - before;
            usize::try_from(read).unwrap() < DELETED / 3 || !self.can_tell_costs().await
        })
        .await;
    }
}

#[tokio::test]
async fn closed_lane_neither_holds_back_other_bounds_nor_falls_below_them() {
    let backup = Backup::begin(1).await;
    backup.enqueue([message("closed", None).priority(Priority::Low)]).await;
    backup.until_bounded(None).await;
    backup.until_high_is_bounded().await;
    assert_eq!(backup.drain(&["high", "", "low"]).await, ["closed"]);
}

#[tokio::test]
async fn key_passes_to_a_lane_whose_bound_has_moved_on() {
    let backup = Backup::begin(1).await;
    for (name, priority) in [("first", Priority::Low), ("second", Priority::High)] {
        backup.enqueue([message(name, Some(KEY)).priority(priority)]).await;
    }
    backup.until_high_is_bounded().await;
    assert_eq!(backup.drain(&["low"]).await, ["first"]);
    assert_eq!(backup.drain(&["high"]).await, ["second"]);
}

#[tokio::test]
async fn named_lanes_are_reported_within_bounds() {
    let backup = Backup::begin(1).await;
    backup.until_bounded(None).await;
    let has_named_lanes = async || take(&backup.inbox, 1, &[""], 1).await.has_named_lanes;
    assert!(!has_named_lanes().await);
    backup.enqueue([message("urgent", None).priority(Priority::High)]).await;
    eventually("the lane is reported", has_named_lanes).await;
    assert_eq!(
        backup.inbox.store().lanes(backup.inbox.group(), None, 9).await.unwrap(),
        ["high"]
    );
    assert_eq!(backup.drain(&["high"]).await, ["urgent"]);
    eventually("the lane is gone", async || !has_named_lanes().await).await;
}

#[tokio::test]
async fn listing_skips_the_rows_of_drained_lanes_and_misses_no_lane() {
    const BUFFERS: &str = "SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read
                           FROM pg_statio_user_tables WHERE relid = 'inbox_pending'::regclass";
    const FINISHED: usize = 10_000;
    let backup = Backup::begin(1).await;
    let (database, inbox) = (&backup.database, &backup.inbox);
    let lanes = async |before, limit| inbox.store().lanes(inbox.group(), before, limit).await.unwrap();
    // Nobody dequeues these two lanes, which are older than the finished jobs and sort between them.
    fill(database, 1, "'tenant 30 closed'", "NULL").await;
    fill(database, 1, "'tenant 70 closed'", "NULL").await;
    fill(database, FINISHED, "'tenant ' || n % 100", "NULL").await;
    database
        .run("DELETE FROM inbox_pending WHERE lane NOT LIKE '%closed'")
        .await;

    // What an idle consumer does.
    let poll = async || {
        let before = database.statistic(BUFFERS).await;
        assert_eq!(lanes(None, 64).await, ["tenant 70 closed", "tenant 30 closed"]);
        assert!(take(inbox, 1, &[""], 1).await.has_named_lanes);
        usize::try_from(database.statistic(BUFFERS).await - before).unwrap()
    };
    let at_first = poll().await;
    if backup.can_tell_costs().await {
        assert!(at_first >= FINISHED, "{at_first}");
        eventually("listings skip the deleted rows", async || poll().await < FINISHED / 20).await;
        // Surveys list the lanes too, and one is due at least every 1.1 s.
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(1_500) {
            let cost = poll().await;
            assert!(cost < FINISHED / 10, "{cost}");
        }
    }

    for lane in ["tenant 99", "tenant 50", "tenant 0"] {
        fill(database, 1, &format!("'{lane}'"), "NULL").await;
    }
    let all = [
        "tenant 99",
        "tenant 70 closed",
        "tenant 50",
        "tenant 30 closed",
        "tenant 0",
    ];
    assert_eq!(lanes(None, 64).await, all);
    assert_eq!(lanes(None, 2).await, all[..2]);
    assert_eq!(lanes(Some(all[1]), 2).await, all[2..4]);
    assert_eq!(lanes(None, 0).await, [""; 0]);
    assert_eq!(backup.drain(&all[1..3]).await.len(), 2);
    assert_eq!(lanes(None, 3).await, [all[0], all[3], all[4]]);
}
