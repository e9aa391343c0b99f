//! [`PostponeBatcher`]: postpones messages that cannot run yet in bulk, with one dequeue and one update for many
//! messages. It does no I/O.
//!
//! A dequeue cannot filter by route. To reach a message behind many throttled ones, we have to dequeue and postpone
//! them all.

use std::collections::BTreeMap;
use std::time::Duration;

use inbox_core::Lease;

use crate::engine::worker::{NextConsumer, Postponed};

/// Bounds the enlarged dequeues, because a crash costs every leased message an attempt.
const MAX_TAKE_SIZE: usize = 256;

/// Dequeues grow only while we postpone more than this many messages for each one that runs.
const POSTPONED_PER_RUN: usize = 3;

/// Messages with the same wait reason, which are postponed in one request.
pub(super) struct PostponeBatch {
    pub(super) leases: Vec<Lease>,
    pub(super) delay: Duration,
    pub(super) next_consumer: NextConsumer,
}

pub(super) struct PostponeBatcher {
    shards: Vec<ShardBatches>,
    take_size: usize,
}

#[derive(Default)]
struct ShardBatches {
    /// Unsent batches by wait reason. They accumulate messages while a request is in flight.
    waiting: BTreeMap<String, PostponeBatch>,
    /// The number of messages in the request that is in flight.
    in_flight: usize,
}

impl PostponeBatcher {
    pub(super) fn new(shards: usize) -> Self {
        Self {
            shards: (0..shards).map(|_| ShardBatches::default()).collect(),
            take_size: 0,
        }
    }

    pub(super) fn add(
        &mut self,
        shard: usize,
        Postponed {
            lease,
            reason,
            delay,
            next_consumer,
        }: Postponed,
    ) {
        let empty = PostponeBatch {
            leases: Vec::new(),
            delay,
            next_consumer,
        };
        let batch = self.shards[shard].waiting.entry(reason).or_insert(empty);
        batch.leases.push(lease);
        batch.delay = batch.delay.max(delay);
        self.take_size = MAX_TAKE_SIZE.min(self.take_size + 1);
    }

    /// Returns the next batch and its wait reason, unless the shard has a request in flight. Call
    /// [`record_response`](Self::record_response) when the batch's request completes.
    pub(super) fn next(&mut self, shard: usize) -> Option<(String, PostponeBatch)> {
        let shard = &mut self.shards[shard];
        if shard.in_flight > 0 {
            return None;
        }
        let (reason, batch) = shard.waiting.pop_first()?;
        shard.in_flight = batch.leases.len();
        Some((reason, batch))
    }

    pub(super) fn record_response(&mut self, shard: usize) {
        self.shards[shard].in_flight = 0;
    }

    /// Returns the number of messages that have yet to be written back to `shard`.
    pub(super) fn held(&self, shard: usize) -> usize {
        let ShardBatches { waiting, in_flight } = &self.shards[shard];
        in_flight + waiting.values().map(|batch| batch.leases.len()).sum::<usize>()
    }

    /// Estimates how many of the next due messages will have to be postponed too, for sizing the next dequeue.
    pub(super) const fn take_size(&self) -> usize {
        self.take_size
    }

    pub(super) const fn record_run(&mut self) {
        self.take_size = self.take_size.saturating_sub(POSTPONED_PER_RUN);
    }

    pub(super) const fn reset_take_size(&mut self) {
        self.take_size = 0;
    }
}
