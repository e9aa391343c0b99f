//! [`Refill`]: makes messages in a route's backlog due when the route's concurrency limit has spare capacity.

use tokio::time::Instant;

use crate::engine::backlog::Backlog;
use crate::engine::parts::{Parts, Shard};
use crate::engine::scheduler::SpareCapacity;

/// An empty backlog is searched once per this many poll intervals. Concurrency limits are per process, so only polling
/// reveals messages that another process left in the backlog.
const POLLS_PER_SEARCH: u32 = 2;

pub(crate) struct Refill<'p> {
    /// The index of the route's concurrency limit.
    pub(super) limit_index: usize,
    backlogs: Vec<(&'p Shard, Backlog<'p>)>,
}

impl<'p> Refill<'p> {
    /// Returns one `Refill` per concurrency limit.
    pub(super) fn all(parts: &'p Parts) -> Vec<Self> {
        let interval = parts.options.poll_interval.saturating_mul(POLLS_PER_SEARCH);
        let mut refills = Vec::new();
        for (limit_index, limit) in parts.options.policies.concurrency_limits.iter().enumerate() {
            let mut backlogs = Vec::new();
            for shard in &parts.shards {
                backlogs.push((shard, Backlog::new(shard, &limit.reason).with_poll_interval(interval)));
                backlogs.extend(Backlog::marked(shard, &limit.reason).map(|backlog| (shard, backlog)));
            }
            refills.push(Self { limit_index, backlogs });
        }
        refills
    }

    /// Returns whether a refill is worth it now.
    pub(super) fn is_wanted(&mut self, capacity: &SpareCapacity, now: Instant) -> bool {
        let mut can_search = false;
        for (shard, backlog) in &mut self.backlogs {
            backlog.update_backoff(capacity.has_backlog);
            can_search |= shard.health.is_available() && !backlog.is_backing_off(now);
        }
        can_search && capacity.messages > 0
    }

    /// Makes up to `wanted` backlog messages due. Returns `self` for reuse, and the shortfall.
    pub(super) async fn run(mut self, wanted: usize) -> (Self, usize) {
        let mut remaining = wanted;
        for (shard, backlog) in &mut self.backlogs {
            if remaining > 0 && shard.health.is_available() {
                let count = u32::try_from(remaining).unwrap_or(u32::MAX);
                remaining -= backlog.promote(count).await as usize;
            }
        }
        // Rotate the backlogs, so that no shard has to wait until another's backlog is empty.
        self.backlogs.rotate_left(1);
        (self, remaining)
    }
}
