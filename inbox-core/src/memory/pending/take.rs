//! The reference implementation of [`Pending::take_batch`](crate::Pending::take_batch).

use std::time::SystemTime;

use super::Row;
use crate::memory::State;
use crate::message::{ConsumerGroup, Key};
use crate::store::Take;
use crate::store::types::PendingMessage;

/// The pending messages that share an ordering key, in processing order.
type Queue<'s> = Vec<&'s Row>;

impl State {
    pub(super) fn take(&mut self, group: &ConsumerGroup, take: Take) -> Vec<PendingMessage> {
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
        chosen.iter().filter_map(|key| self.lease(key, take.lease)).collect()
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

/// Selects the messages to dequeue, within the count and size limits in `take`. Prefers the first message of each
/// queue, then fills up with later messages.
///
/// The caller must pass only queues whose first message is due, and that no consumer is working on.
fn choose(queues: &[Queue<'_>], take: Take, now: SystemTime) -> Vec<Key> {
    let is_isolated = |row: &Row| take.isolates_interrupted && row.has_lease();
    let heads = queues.iter().map(|queue| queue[0]);
    if let Some(interrupted) = heads
        .clone()
        .take_while(|_| take.limit > 0)
        .find(|row| is_isolated(row))
    {
        return vec![interrupted.message.key()];
    }
    let followers = queues.iter().flat_map(|queue| {
        let allowed = queue.iter().copied().take(take.per_key as usize).skip(1);
        allowed.take_while(|row| row.is_due(now) && !is_isolated(row))
    });
    let mut bytes = 0;
    let fits = |row: &&Row| {
        let before = bytes;
        bytes += row.message.message.payload.len();
        before < take.bytes
    };
    let chosen = heads.chain(followers).take(take.limit as usize).take_while(fits);
    chosen.map(|row| row.message.key()).collect()
}
