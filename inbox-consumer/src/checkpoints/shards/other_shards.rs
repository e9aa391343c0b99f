//! Reads and corrects the checkpoints of other shards.
//!
//! A checkpoint covers the messages of other shards too, on the assumption that these have finished them. That matters once a
//! message moves to its shard. So a shard that has left a message out takes it out of all other checkpoints.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, Result};
use tokio::time::Instant;

use super::placed::Placed;
use super::several::{Several, unless_without_checkpoints};
use crate::broker::Log;
use crate::checkpoints::evidence::recognize;
use crate::checkpoints::ledger::{Ledger, Recognition, is_finished};
use crate::checkpoints::servers::Site;

/// Each keeper sees a change within this time. A difference that lasts longer is one between two processes' names for a run.
const LONGEST_LAG: Duration = Duration::from_secs(30);

/// The pause after a look at the other shards is this many times as long as the look, up to [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 50;
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Another shard's checkpoint for the same partition.
struct Other {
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
    /// A keeper adopts a tenure before it has looked at the log. So the same tenure does not show that its positions are ours.
    async fn compare_with_log(&mut self, site: &Site) {
        let Some(log) = site.log.as_ref().filter(|_| self.state == State::InStep) else {
            return;
        };
        if let Ok(Recognition::Other { .. }) = recognize(log, &self.checkpoint, &[], 0..0).await {
            self.state = State::OutOfStep;
        }
    }

    /// Returns the position from which it is worth waiting for this shard.
    const fn undecided_from(&self) -> u64 {
        match self.state {
            State::InStep => self.checkpoint.next,
            State::OutOfStep => 0,
            State::Abandoned => u64::MAX,
        }
    }

    /// Returns whether it knows that a message is finished: because that is its own, or older than the shard that it belongs to.
    fn vouches_for(&self, message: &Placed, log: &dyn Log) -> bool {
        let since = self.checkpoint.shards_since.get(message.shard);
        let knows = message.shard == self.shard || since.is_some_and(|since| message.position() < *since);
        knows && self.state == State::InStep && is_finished(&self.checkpoint, log, &message.fetched)
    }

    /// Returns whether it counts a message as finished, or may come to do so.
    fn may_cover(&self, message: &Placed, log: &dyn Log) -> bool {
        let (row, position) = (&self.checkpoint, message.position());
        let is_open = row.unsurveyed.iter().any(|left| left.positions.contains(&position));
        row.next <= position
            || (is_open && row.evidence.watched_from <= Some(position))
            || is_finished(row, log, &message.fetched)
    }
}

/// The other shards, as a survey of one partition sees them.
pub(crate) struct OtherShards {
    shards: Arc<Several>,
    /// Without a version, a message may have belonged to any shard, so none can vouch for it.
    are_versioned: bool,
    /// Their checkpoints, which are read once between two rounds.
    read: Option<Vec<Other>>,
    differs_since: HashMap<usize, Instant>,
    /// Left out here, but other shards may still cover them. So they stay unsurveyed.
    contested: Ranges,
    /// A shard that is restored covers what this one has left out again, so the others are looked at now and then.
    due: Instant,
}

impl OtherShards {
    pub(super) fn new(shards: Arc<Several>, are_versioned: bool) -> Self {
        Self {
            shards,
            are_versioned,
            read: None,
            differs_since: HashMap::new(),
            contested: Ranges::default(),
            due: Instant::now(),
        }
    }

    /// Makes the next step read their checkpoints again.
    pub(crate) fn expire(&mut self) {
        self.read = None;
    }

    /// Returns the position from which a survey should wait for them. Cancel safe.
    pub(crate) async fn undecided_from(&mut self, site: &Site, own: &Checkpoint) -> Result<u64> {
        if self.read.is_none() {
            let (shards, mut others) = (Arc::clone(&self.shards), Vec::new());
            for shard in shards.except(site) {
                let read = shard.table().await.and_then(|table| self.find(&table, shard, own));
                others.extend(unless_without_checkpoints(read)?.flatten());
            }
            for other in &mut others {
                other.compare_with_log(site).await;
            }
            self.read = Some(others);
        }
        Ok(self.all().map(Other::undecided_from).fold(u64::MAX, u64::min))
    }

    /// Returns whether one of them knows that a message is finished, even if its record is purged.
    pub(crate) fn vouch_for(&self, message: &Placed, log: &dyn Log) -> bool {
        self.are_versioned && self.all().any(|other| other.vouches_for(message, log))
    }

    /// Notes which of the messages without a record have to be [taken out](Self::correct) of their checkpoints.
    pub(crate) fn contest(&mut self, site: &Site, own: &Checkpoint, missing: &[Placed], log: &dyn Log) {
        let is_contested = |message: &&Placed| {
            let is_left_out = message.shard == site.shard && own.accountable_from <= message.position();
            is_left_out && self.all().any(|other| other.may_cover(message, log))
        };
        let contested: Vec<u64> = missing.iter().filter(is_contested).map(Placed::position).collect();
        (self.contested).extend(contested.into_iter().map(|position| position..position + 1));
    }

    pub(crate) fn first_contested(&self) -> Option<u64> {
        self.contested.iter().next().map(|first| first.start)
    }

    /// Takes what this shard has left out of their checkpoints. Returns the positions that are no longer contested. Cancel safe.
    pub(crate) async fn correct(&mut self, site: &Site, own: &Checkpoint) -> Result<Ranges> {
        let began = Instant::now();
        if !self.contested.is_empty() {
            if self.uncover(site, own, &self.contested.clone()).await? {
                return Ok(mem::take(&mut self.contested));
            }
        } else if !own.left_out.is_empty() && began >= self.due {
            // A replay may be finishing the later ones, and may have finished those that wait for a survey.
            let mut passed = own.left_out.clone();
            passed.truncate(own.next);
            passed.remove(own.unsurveyed.iter().map(|left| left.positions.clone()));
            self.uncover(site, own, &passed).await?;
            self.due = began + (PAUSE_FACTOR * began.elapsed()).min(LONGEST_PAUSE);
        }
        Ok(Ranges::default())
    }

    fn all(&self) -> impl Iterator<Item = &Other> {
        self.read.iter().flatten()
    }

    /// Takes positions that `own` has passed out of their checkpoints. Returns whether that has worked in all.
    async fn uncover(&mut self, site: &Site, own: &Checkpoint, positions: &Ranges) -> Result<bool> {
        let (shards, mut is_done) = (Arc::clone(&self.shards), true);
        for shard in shards.except(site) {
            let write = async {
                let mut table = shard.table().await?;
                let Some(mut other) = self.find(&table, shard, own)? else {
                    return Ok(true);
                };
                let mut ledger = Ledger::new(other.checkpoint.clone());
                ledger.left_out_elsewhere(positions);
                if *ledger.row() != other.checkpoint {
                    other.compare_with_log(site).await;
                }
                // A replay may have finished them, or these positions are those of another log.
                if other.state == State::OutOfStep {
                    return Ok(false);
                }
                table.write(ledger.row()).await
            };
            is_done &= unless_without_checkpoints(write.await)?.unwrap_or(true);
        }
        Ok(is_done)
    }

    fn find(&mut self, table: &CheckpointTable<'_>, shard: &Site, own: &Checkpoint) -> Result<Option<Other>> {
        let Some(checkpoint) = table.checkpoint(&own.subscription, &own.partition)? else {
            return Ok(None);
        };
        if checkpoint.tenure == own.tenure && checkpoint.sharding == own.sharding {
            self.differs_since.remove(&shard.shard);
        } else {
            self.differs_since.entry(shard.shard).or_insert_with(Instant::now);
        }
        let state = match self.differs_since.get(&shard.shard) {
            _ if !shard.has_keeper() => State::Abandoned,
            Some(since) if since.elapsed() < LONGEST_LAG => State::OutOfStep,
            _ => State::InStep,
        };
        Ok(Some(Other {
            shard: shard.shard,
            checkpoint,
            state,
        }))
    }
}
