//! The reference implementation of [`Pending::take_batch`](crate::Pending::take_batch).

use std::time::SystemTime;

use super::Row;
use crate::memory::State;
use crate::message::{ConsumerGroup, Key};
use crate::store::types::{LaneQuota, PendingState, Take, Taken};

/// The pending messages that share an ordering key, in processing order.
type Queue<'s> = Vec<&'s Row>;

impl State {
    pub(super) fn take(&mut self, group: &ConsumerGroup, take: &Take) -> Taken {
        let now = self.now();
        let mut queues = self.queues(group);
        queues.retain(|queue| queue[0].is_due(now) && is_free(queue, now));
        queues.sort_by_key(|queue| (queue[0].message.available_at, queue[0].position));
        let chosen = choose(&queues, take, now);

        let taken_queues = queues
            .iter()
            .filter(|queue| queue.len() > 1 && chosen.contains(&queue[0].message.key()));
        let expired = taken_queues.flatten().filter(|row| row.has_lease());
        for key in expired.map(|row| row.message.key()).collect::<Vec<_>>() {
            self.pending.entry(key).and_modify(|row| row.message.message.token = 0);
        }
        Taken {
            messages: chosen.iter().filter_map(|key| self.lease(key, take.lease)).collect(),
            has_named_lanes: self.named_lanes(group).next().is_some(),
        }
    }

    /// Returns the lane of each waiting message that is not in the default lane.
    pub(super) fn named_lanes<'s>(&'s self, group: &'s ConsumerGroup) -> impl Iterator<Item = &'s str> {
        let messages = self.pending.values().map(|row| &row.message);
        messages
            .filter(move |message| !message.lane.is_empty() && message.group == *group)
            .filter(|message| message.state == PendingState::Waiting)
            .map(|message| message.lane.as_str())
    }

    /// Builds one queue per ordering key, from the messages that are waiting, running, or dead but still blocking their
    /// key. A message without an ordering key forms its own queue.
    fn queues(&self, group: &ConsumerGroup) -> Vec<Queue<'_>> {
        let rows = self.pending.values();
        let mut rows: Vec<&Row> = rows
            .filter(|row| row.is_active() && row.message.group == *group)
            .collect();
        rows.sort_by_key(|row| (&row.message.ordering_key, row.position));
        let queues = rows.chunk_by(|a, b| a.message.ordering_key.as_ref().is_some_and(|key| b.blocks(group, key)));
        queues.map(<[_]>::to_vec).collect()
    }
}

/// Returns whether no consumer is working on any message in the queue.
///
/// A consumer is working on a leased message until the lease expires, or for as long as its transaction has the row
/// locked. A lease with token 0 does not count, because we set that token to revoke a lease.
fn is_free(queue: &Queue<'_>, now: SystemTime) -> bool {
    let is_in_use = |row: &&Row| row.has_lease() && row.message.message.token != 0 && !row.is_due(now);
    !queue.iter().any(is_in_use)
}

/// Selects the messages to dequeue, within the count and size limits in `take`.
///
/// The caller must pass only queues whose first message is due, and that no consumer is working on.
fn choose(queues: &[Queue<'_>], take: &Take, now: SystemTime) -> Vec<Key> {
    let interrupted = queues.iter().filter(|queue| queue[0].has_lease());
    let mut chosen = heads_then_followers(interrupted, take, now);
    for LaneQuota { lane, quota } in &take.lanes {
        let waiting = queues
            .iter()
            .filter(|queue| !queue[0].has_lease() && queue[0].message.lane == *lane);
        chosen.extend(
            heads_then_followers(waiting, take, now)
                .into_iter()
                .take(*quota as usize),
        );
    }
    let mut bytes = 0;
    let fits = |row: &&Row| {
        let before = bytes;
        bytes += row.message.message.payload.len();
        before < take.bytes
    };
    let chosen = chosen.into_iter().take(take.limit as usize).take_while(fits);
    chosen.map(|row| row.message.key()).collect()
}

/// Returns the first message of each queue, and then the later messages that may be leased together with it.
fn heads_then_followers<'q, 's: 'q>(
    queues: impl Iterator<Item = &'q Queue<'s>> + Clone,
    take: &Take,
    now: SystemTime,
) -> Vec<&'s Row> {
    let followers = queues.clone().flat_map(|queue| {
        let head = &queue[0].message;
        let allowed = queue.iter().copied().take(take.per_key as usize).skip(1);
        allowed
            .take_while(move |row| row.is_due(now) && row.message.lane == head.lane && row.message.state == head.state)
    });
    queues.map(|queue| queue[0]).chain(followers).collect()
}
