//! [`PostponeBatcher`]: collects dequeued messages that cannot run yet, so that one request can postpone many of them.
//! It does no I/O.
//!
//! A dequeue cannot filter by route. If many messages of a throttled route are first in line, we have to dequeue and
//! postpone them all to reach the messages behind them. To get through them faster, we also dequeue more at once while
//! most messages are being postponed.

use std::collections::BTreeMap;
use std::time::Duration;

use inbox_core::Lease;

use crate::engine::worker::{NextConsumer, Postponed};

/// The most messages that we dequeue at once to skip past throttled ones. The number is limited because, if the process
/// crashes, every message that it has leased loses one of its attempts.
pub(super) const MAX_TAKE_SIZE: usize = 256;

/// We dequeue more at once while most messages only get postponed. Each postponed message raises that dequeue size by
/// one, and each batch that runs lowers it by this much.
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

    /// Returns how many messages to dequeue in order to skip past throttled ones. The number grows as messages are
    /// postponed, and shrinks as batches run.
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
