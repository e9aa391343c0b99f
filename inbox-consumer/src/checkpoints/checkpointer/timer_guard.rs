//! [`TimerGuard`]: keeps timers and schedules from firing on data that is missing its lost commits.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::state::GroupState;
use inbox_core::store::internal::LogThrottle;
use inbox_core::{Checkpoint, Result};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::ShardContext;

/// How often a repair renews its marker, which expires after six seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct TimerGuard {
    /// The store's timeline, and each partition's floor when we first saw the partition on that timeline.
    floors: Mutex<(String, BTreeMap<Arc<str>, u64>)>,
    renewals: LogThrottle,
}

impl TimerGuard {
    /// Lets this process's timers fire once the checkpoints have passed all acks from before the start or the failover.
    pub(super) fn on_poll(&self, shard: &ShardContext, poll: &ShardPoll<'_>) {
        if (poll.stored_by_partition().flatten()).any(|row| row.evidence.doubted_until > 0) {
            shard.gap_check.note_doubt();
        }
        let (timeline, floors) = &mut *self.floors.lock();
        if *timeline != poll.timeline {
            (*timeline, *floors) = (poll.timeline.clone(), BTreeMap::new());
        }
        // Without a partition, there is nothing to wait for only if the group has never had a checkpoint.
        let mut is_done = poll.partitions().next().is_some() || poll.stored_by_partition().next().is_none();
        for partition in poll.partitions() {
            let floor = poll.progress[partition].floor;
            let end = floor.min(*floors.entry(Arc::clone(partition)).or_insert(floor));
            let is_own = |row: &&Checkpoint| shard.log.iter().any(|log| log.subscription == row.subscription);
            is_done &= end <= poll.stored(partition).iter().find(is_own).map_or(0, |row| row.next);
        }
        if is_done {
            shard.gap_check.set_done(timeline);
        }
    }

    /// Awaits `repair`, which makes dead letters of messages in doubt, and leaves the timers paused. The timers end
    /// that pause themselves, when no repair is running and the gap has no pending message.
    pub(super) async fn during_doubt<T>(
        &self,
        shard: &ShardContext,
        found_at: SystemTime,
        repair: impl Future<Output = T>,
    ) -> Result<T> {
        let state = GroupState::in_table(&shard.store, shard.store.group());
        shard.gap_check.note_doubt();
        let paused_repair = async {
            // A dead letter has a record, so after a crash, no consumer would find the gap's messages in doubt again.
            state.pause_for_doubt(found_at).await?;
            let result = repair.await;
            // If an outage let the marker expire, the pause may have ended before the first dead letter was stored.
            state.pause_for_doubt(found_at).await?;
            Ok(result)
        };
        self.during_repair(shard, paused_repair).await
    }

    /// Awaits `repair`, and makes the timers of all processes wait until shortly after it.
    pub(super) async fn during_repair<T>(&self, shard: &ShardContext, repair: impl Future<Output = T>) -> T {
        let (state, mut repair) = (GroupState::in_table(&shard.store, shard.store.group()), pin!(repair));
        loop {
            if self.renewals.allows(RENEWAL_INTERVAL) {
                // The repair matters more than the marker, and the next round tries again.
                let _ = state.mark_repair().await;
            }
            if let Ok(result) = timeout(RENEWAL_INTERVAL, &mut repair).await {
                return result;
            }
        }
    }
}
