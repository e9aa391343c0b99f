//! Each lane has its own scan bound.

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
