//! [`PostponeBatcher`]: passes over messages that cannot run yet, many with one take and one postponement. It does no I/O.
//!
//! A take does not know routes, so the only way to a message behind a flood is through that flood.

use std::collections::BTreeMap;
use std::time::Duration;

use inbox_core::Lease;

use crate::engine::worker::{NextConsumer, Postponed};

/// A crash costs each message of a take an attempt.
const MAX_TAKE_SIZE: usize = 256;

/// Takes grow only while more than this many messages are passed over for each one that runs.
const POSTPONED_PER_RUN: usize = 3;

/// The messages of one request. They have the same reason.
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
    /// By their reason. They grow while a request is open.
    waiting: BTreeMap<String, PostponeBatch>,
    /// The number of messages in the open request.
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

    /// Returns a page and its reason, unless a request is open. Call [`record_response`](Self::record_response) after its request.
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

    /// Returns the number of messages that are not back in a shard yet.
    pub(super) fn held(&self, shard: usize) -> usize {
        let ShardBatches { waiting, in_flight } = &self.shards[shard];
        in_flight + waiting.values().map(|batch| batch.leases.len()).sum::<usize>()
    }

    /// Returns how many of the next messages will probably be passed over too.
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
