//! Reads and corrects the checkpoints of other shards.
//!
//! A checkpoint covers the messages of other shards too, on the assumption that these have finished them. That matters once a
//! message moves to its shard. So a shard that has left a message out takes it out of all other checkpoints.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, ErrorKind, Result};
use tokio::time::Instant;

use super::replay::is_finished;
use super::setup::Setup;
use super::shards::{Placed, Shard};
use crate::broker::Log;

/// Each keeper sees a change within this time. A difference that lasts longer is one between two processes' names for a run.
const LONGEST_LAG: Duration = Duration::from_secs(30);

/// Another shard's checkpoint for the same partition.
pub(super) struct Other {
    shard: usize,
    checkpoint: Checkpoint,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// It follows the same run of the subscription, with the same shards.
    InStep,
    /// One of the two has seen a change, such as a rewind, that the other has not seen yet.
    OutOfStep,
    /// Its keeper has given up.
    Abandoned,
}

impl Other {
    /// Returns the position from which it is worth waiting for this shard.
    pub(super) const fn undecided_from(&self) -> u64 {
        match self.state {
            State::InStep => self.checkpoint.next,
            State::OutOfStep => 0,
            State::Abandoned => u64::MAX,
        }
    }

    /// Returns whether it knows that a message is finished: because that is its own, or older than the shard that it belongs to.
    /// Without a version, the message may have belonged to any shard.
    pub(super) fn vouches_for(&self, setup: &Setup, message: &Placed, log: &dyn Log) -> bool {
        let since = self.checkpoint.shards_since.get(message.shard);
        let knows = message.shard == self.shard || since.is_some_and(|since| message.position() < *since);
        knows
            && !setup.shards.are_unversioned()
            && self.state == State::InStep
            && is_finished(&self.checkpoint, log, &message.fetched)
    }

    /// Returns whether it counts a message as finished, or may come to do so.
    pub(super) fn may_cover(&self, message: &Placed, log: &dyn Log) -> bool {
        self.checkpoint.next <= message.position() || is_finished(&self.checkpoint, log, &message.fetched)
    }
}

/// The other shards, as a survey of one partition sees them.
#[derive(Default)]
pub(super) struct OtherShards {
    differs_since: HashMap<usize, Instant>,
}

impl OtherShards {
    pub(super) async fn read(&mut self, setup: &Setup, own: &Checkpoint) -> Result<Vec<Other>> {
        let mut others = Vec::new();
        for (index, shard) in setup.shards.except(setup.shard) {
            let read = shard
                .store
                .table()
                .await
                .and_then(|table| self.find(&table, index, shard, own));
            others.extend(unless_without_checkpoints(read)?.flatten());
        }
        Ok(others)
    }

    /// Takes positions that `own` has passed out of their checkpoints. Returns whether that has worked in all.
    pub(super) async fn uncover(&mut self, setup: &Setup, own: &Checkpoint, positions: &Ranges) -> Result<bool> {
        let mut is_done = true;
        for (index, shard) in setup.shards.except(setup.shard) {
            let write = async {
                let mut table = shard.store.table().await?;
                match self.find(&table, index, shard, own)? {
                    None => Ok(true),
                    // A replay may have finished them.
                    Some(other) if other.state == State::OutOfStep => Ok(false),
                    Some(Other { mut checkpoint, .. }) => {
                        checkpoint.uncover(positions);
                        table.write(&checkpoint).await
                    }
                }
            };
            is_done &= unless_without_checkpoints(write.await)?.unwrap_or(true);
        }
        Ok(is_done)
    }

    fn find(
        &mut self,
        table: &CheckpointTable<'_>,
        index: usize,
        shard: &Shard,
        own: &Checkpoint,
    ) -> Result<Option<Other>> {
        let Some(checkpoint) = table.checkpoint(&own.subscription, &own.partition)? else {
            return Ok(None);
        };
        if checkpoint.tenure == own.tenure && checkpoint.sharding == own.sharding {
            self.differs_since.remove(&index);
        } else {
            self.differs_since.entry(index).or_insert_with(Instant::now);
        }
        let state = match self.differs_since.get(&index) {
            _ if !shard.has_keeper() => State::Abandoned,
            Some(since) if since.elapsed() < LONGEST_LAG => State::OutOfStep,
            _ => State::InStep,
        };
        Ok(Some(Other {
            shard: index,
            checkpoint,
            state,
        }))
    }
}

/// Returns `None` for a shard whose own keeper gives up, and so skips nothing.
pub(super) fn unless_without_checkpoints<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Schema | ErrorKind::Unsupported | ErrorKind::Denied
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}
