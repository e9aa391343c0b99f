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

use super::routed_message::RoutedMessage;
use super::shard_set::{ShardSet, none_if_unsupported};
use crate::broker::Log;
use crate::checkpoints::evidence::verify_anchors;
use crate::checkpoints::ledger::{Ledger, LogMatch, is_finished};
use crate::checkpoints::servers::ShardContext;

/// Each keeper sees a change within this time. A difference that lasts longer is one between two processes' names for a run.
const MAX_TENURE_LAG: Duration = Duration::from_secs(30);

/// The pause after a look at the other shards is this many times as long as the look, up to [`MAX_RECHECK_DELAY`].
const RECHECK_DELAY_FACTOR: u32 = 50;
const MAX_RECHECK_DELAY: Duration = Duration::from_secs(60);

/// Another shard's checkpoint for the same partition.
struct OtherShard {
    shard: usize,
    checkpoint: Checkpoint,
    state: SyncState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncState {
    /// It follows the same run of the subscription, with the same shards.
    InSync,
    /// One of the two has seen a change, such as a rewind, that the other has not seen yet.
    OutOfSync,
    /// Its keeper has given up.
    Abandoned,
}

impl OtherShard {
    /// A keeper adopts a tenure before it has looked at the log. So the same tenure does not show that its positions are ours.
    async fn compare_with_log(&mut self, shard: &ShardContext) {
        let Some(log) = shard.log.as_ref().filter(|_| self.state == SyncState::InSync) else {
            return;
        };
        if let Ok(LogMatch::Diverged { .. }) = verify_anchors(log, &self.checkpoint, &[], 0..0).await {
            self.state = SyncState::OutOfSync;
        }
    }

    /// Returns the position from which it is worth waiting for this shard.
    const fn survey_limit(&self) -> u64 {
        match self.state {
            SyncState::InSync => self.checkpoint.next,
            SyncState::OutOfSync => 0,
            SyncState::Abandoned => u64::MAX,
        }
    }

    /// Returns whether it knows that a message is finished: because that is its own, or older than the shard that it belongs to.
    fn confirms_finished(&self, message: &RoutedMessage, log: &dyn Log) -> bool {
        let since = self.checkpoint.shards_since.get(message.shard);
        let knows = message.shard == self.shard || since.is_some_and(|since| message.position() < *since);
        knows && self.state == SyncState::InSync && is_finished(&self.checkpoint, log, &message.fetched)
    }

    /// Returns whether it counts a message as finished, or may come to do so.
    fn may_cover(&self, message: &RoutedMessage, log: &dyn Log) -> bool {
        let (row, position) = (&self.checkpoint, message.position());
        let is_unsurveyed = row
            .unsurveyed
            .iter()
            .any(|unsurveyed| unsurveyed.positions.contains(&position));
        row.next <= position
            || (is_unsurveyed && row.evidence.watched_from <= Some(position))
            || is_finished(row, log, &message.fetched)
    }
}

/// The other shards, as a survey of one partition sees them.
pub(crate) struct OtherShards {
    shards: Arc<ShardSet>,
    /// Without a version, a message may have belonged to any shard, so none can vouch for it.
    are_versioned: bool,
    /// Their checkpoints, which are read once between two rounds.
    cache: Option<Vec<OtherShard>>,
    differs_since: HashMap<usize, Instant>,
    /// Left out here, but other shards may still cover them. So they stay unsurveyed.
    pending_corrections: Ranges,
    /// A shard that is restored covers what this one has left out again, so the others are looked at now and then.
    recheck_at: Instant,
}

impl OtherShards {
    pub(super) fn new(shards: Arc<ShardSet>, are_versioned: bool) -> Self {
        Self {
            shards,
            are_versioned,
            cache: None,
            differs_since: HashMap::new(),
            pending_corrections: Ranges::default(),
            recheck_at: Instant::now(),
        }
    }

    /// Makes the next step read their checkpoints again.
    pub(crate) fn invalidate_cache(&mut self) {
        self.cache = None;
    }

    /// Returns the position from which a survey should wait for them. Cancel safe.
    pub(crate) async fn survey_limit(&mut self, shard: &ShardContext, own: &Checkpoint) -> Result<u64> {
        if self.cache.is_none() {
            let (shards, mut others) = (Arc::clone(&self.shards), Vec::new());
            for peer in shards.except(shard) {
                let read = peer
                    .table()
                    .await
                    .and_then(|table| self.read_checkpoint(&table, peer, own));
                others.extend(none_if_unsupported(read)?.flatten());
            }
            for other in &mut others {
                other.compare_with_log(shard).await;
            }
            self.cache = Some(others);
        }
        Ok(self.all().map(OtherShard::survey_limit).fold(u64::MAX, u64::min))
    }

    /// Returns whether one of them knows that a message is finished, even if its record is purged.
    pub(crate) fn confirms_finished(&self, message: &RoutedMessage, log: &dyn Log) -> bool {
        self.are_versioned && self.all().any(|other| other.confirms_finished(message, log))
    }

    /// Notes which of the messages without a record have to be [taken out](Self::apply_corrections) of their checkpoints.
    pub(crate) fn queue_corrections(
        &mut self,
        shard: &ShardContext,
        own: &Checkpoint,
        missing: &[RoutedMessage],
        log: &dyn Log,
    ) {
        let needs_correction = |message: &&RoutedMessage| {
            let is_left_out = message.shard == shard.index && own.accountable_from <= message.position();
            is_left_out && self.all().any(|other| other.may_cover(message, log))
        };
        let positions: Vec<u64> = missing
            .iter()
            .filter(needs_correction)
            .map(RoutedMessage::position)
            .collect();
        (self.pending_corrections).extend(positions.into_iter().map(|position| position..position + 1));
    }

    pub(crate) fn first_pending_correction(&self) -> Option<u64> {
        self.pending_corrections.iter().next().map(|first| first.start)
    }

    /// Takes what this shard has left out of their checkpoints. Returns the positions that are no longer contested. Cancel safe.
    pub(crate) async fn apply_corrections(&mut self, shard: &ShardContext, own: &Checkpoint) -> Result<Ranges> {
        let started_at = Instant::now();
        if !self.pending_corrections.is_empty() {
            if self.uncover(shard, own, &self.pending_corrections.clone()).await? {
                return Ok(mem::take(&mut self.pending_corrections));
            }
        } else if !own.left_out.is_empty() && started_at >= self.recheck_at {
            // A replay may be finishing the later ones, and may have finished those that wait for a survey.
            let mut passed = own.left_out.clone();
            passed.truncate(own.next);
            passed.remove(own.unsurveyed.iter().map(|unsurveyed| unsurveyed.positions.clone()));
            self.uncover(shard, own, &passed).await?;
            self.recheck_at = started_at + (RECHECK_DELAY_FACTOR * started_at.elapsed()).min(MAX_RECHECK_DELAY);
        }
        Ok(Ranges::default())
    }

    fn all(&self) -> impl Iterator<Item = &OtherShard> {
        self.cache.iter().flatten()
    }

    /// Takes positions that `own` has passed out of their checkpoints. Returns whether that has worked in all.
    async fn uncover(&mut self, shard: &ShardContext, own: &Checkpoint, positions: &Ranges) -> Result<bool> {
        let (shards, mut is_done) = (Arc::clone(&self.shards), true);
        for peer in shards.except(shard) {
            let write = async {
                let mut table = peer.table().await?;
                let Some(mut other) = self.read_checkpoint(&table, peer, own)? else {
                    return Ok(true);
                };
                let mut ledger = Ledger::new(other.checkpoint.clone());
                ledger.on_left_out_elsewhere(positions);
                if *ledger.row() != other.checkpoint {
                    other.compare_with_log(shard).await;
                }
                // A replay may have finished them, or these positions are those of another log.
                if other.state == SyncState::OutOfSync {
                    return Ok(false);
                }
                table.write(ledger.row()).await
            };
            is_done &= none_if_unsupported(write.await)?.unwrap_or(true);
        }
        Ok(is_done)
    }

    fn read_checkpoint(
        &mut self,
        table: &CheckpointTable<'_>,
        peer: &ShardContext,
        own: &Checkpoint,
    ) -> Result<Option<OtherShard>> {
        let Some(checkpoint) = table.checkpoint(&own.subscription, &own.partition)? else {
            return Ok(None);
        };
        if checkpoint.tenure == own.tenure && checkpoint.sharding == own.sharding {
            self.differs_since.remove(&peer.index);
        } else {
            self.differs_since.entry(peer.index).or_insert_with(Instant::now);
        }
        let state = match self.differs_since.get(&peer.index) {
            _ if !peer.has_checkpointer() => SyncState::Abandoned,
            Some(since) if since.elapsed() < MAX_TENURE_LAG => SyncState::OutOfSync,
            _ => SyncState::InSync,
        };
        Ok(Some(OtherShard {
            shard: peer.index,
            checkpoint,
            state,
        }))
    }
}
