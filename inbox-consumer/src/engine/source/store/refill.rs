//! [`Refill`]: wakes messages that wait in the store for a route's concurrency limit.
//!
//! When a route is at its limit, its excess messages are stored with a due time in the future. They form the route's
//! *backlog*. Once the route has spare capacity again, a refill makes some of them due now.

use tokio::time::Instant;

use crate::engine::backlog::Backlog;
use crate::engine::parts::{Parts, Shard};
use crate::engine::scheduler::SpareCapacity;

/// Even if no message seems to be waiting in the store for a concurrency limit, we check about once per this many poll
/// intervals. Another process may have left messages there, and nothing tells us when it does.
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

    /// Returns whether to search the store for waiting messages now. The route must have spare capacity, and at least
    /// one search must be possible: its shard is available and it is not backing off.
    pub(super) fn is_wanted(&mut self, capacity: &SpareCapacity, now: Instant) -> bool {
        let mut can_search = false;
        for (shard, backlog) in &mut self.backlogs {
            backlog.update_backoff(capacity.has_backlog);
            can_search |= shard.health.is_available() && !backlog.is_backing_off(now);
        }
        can_search && capacity.messages > 0
    }

    /// Makes up to `wanted` of the messages that wait for the concurrency limit due now. Returns `self` for reuse, and
    /// how many of the `wanted` messages were not found.
    pub(super) async fn run(mut self, wanted: usize) -> (Self, usize) {
        let mut remaining = wanted;
        for (shard, backlog) in &mut self.backlogs {
            if remaining > 0 && shard.health.is_available() {
                let count = u32::try_from(remaining).unwrap_or(u32::MAX);
                remaining -= backlog.promote(count).await as usize;
            }
        }
        // Start with a different entry next time. Otherwise, the messages that wait in later shards would not be woken
        // until the first shard had none left.
        self.backlogs.rotate_left(1);
        (self, remaining)
    }
}
