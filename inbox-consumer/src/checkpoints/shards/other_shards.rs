//! Lets a survey, the background scan for older processed messages, read and correct the other shards' checkpoints.
//!
//! Each shard's checkpoint also lists the other shards' messages as finished, assuming that those shards have processed
//! them. If that is wrong and a resharding moves such a message, a replay would skip it unprocessed. A shard that finds
//! one of its own messages unprocessed therefore removes that position from all other checkpoints.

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

/// How long two shards' checkpoints may differ in shard configuration or tenure (the broker's epoch, which changes in a
/// rebalance or rewind) before we treat them as in sync anyway. Every shard notices a real change within this time. A
/// longer difference is assumed to mean that two processes merely name the same tenure differently.
const MAX_TENURE_LAG: Duration = Duration::from_secs(30);

/// We periodically check that the other shards do not list our unprocessed messages as finished. The delay between
/// checks is this multiple of the last check's duration, up to [`MAX_RECHECK_DELAY`].
const RECHECK_DELAY_FACTOR: u32 = 50;
const MAX_RECHECK_DELAY: Duration = Duration::from_secs(60);

/// Another shard's checkpoint for the partition that this shard is scanning.
struct OtherShard {
    shard: usize,
    checkpoint: Checkpoint,
    state: SyncState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncState {
    /// The other shard has seen the same rebalances, rewinds and reshardings as this one, so positions in the two
    /// checkpoints are comparable.
    InSync,
    /// One of the two shards has seen a change, such as a rewind of the subscription, that the other has not noticed
    /// yet. Positions in their checkpoints are not comparable.
    OutOfSync,
    /// The task that maintains the other shard's checkpoint has stopped, so that checkpoint will not advance.
    Abandoned,
}

impl OtherShard {
    /// Marks the other shard as out of sync if its checkpoint describes a different log: a message that it stores is no
    /// longer the one at that position. Comparing the broker's epoch (`tenure`) is not enough, because a shard can
    /// store a new epoch before it has checked the log.
    async fn compare_with_log(&mut self, shard: &ShardContext) {
        let Some(log) = shard.log.as_ref().filter(|_| self.state == SyncState::InSync) else {
            return;
        };
        if let Ok(LogMatch::Diverged { .. }) = verify_anchors(log, &self.checkpoint, &[], 0..0).await {
            self.state = SyncState::OutOfSync;
        }
    }

    /// Returns the position at which our scan for processed messages must pause until this other shard's checkpoint has
    /// caught up.
    const fn survey_limit(&self) -> u64 {
        match self.state {
            SyncState::InSync => self.checkpoint.next,
            SyncState::OutOfSync => 0,
            SyncState::Abandoned => u64::MAX,
        }
    }

    /// Returns whether this other shard's checkpoint proves that `message` is finished. A checkpoint also lists
    /// messages that it merely assumes were processed elsewhere. We therefore trust it only for its own shard's
    /// messages, and for messages that predate the shard they now route to.
    fn confirms_finished(&self, message: &RoutedMessage, log: &dyn Log) -> bool {
        let since = self.checkpoint.shards_since.get(message.shard);
        let knows = message.shard == self.shard || since.is_some_and(|since| message.position() < *since);
        knows && self.state == SyncState::InSync && is_finished(&self.checkpoint, log, &message.fetched)
    }

    /// Returns whether this other shard's checkpoint lists `message` as finished, or may do so later without checking
    /// its record.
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

/// The other shards' checkpoints for one partition. The survey, the background scan for older processed messages, uses
/// them as proof that a message is finished, and corrects them where they are wrong.
pub(crate) struct OtherShards {
    shards: Arc<ShardSet>,
    /// Whether the consumer has a `shard_version`. Without one, a message may have belonged to any shard, so no single
    /// shard's checkpoint proves that it is finished.
    are_versioned: bool,
    /// The other shards' checkpoints. We read them at most once between two updates of our own checkpoint.
    cache: Option<Vec<OtherShard>>,
    differs_since: HashMap<usize, Instant>,
    /// The positions of messages that this shard never processed, but that other shards may still list as finished. Our
    /// checkpoint does not count them as scanned until we have removed them from those shards' checkpoints.
    pending_corrections: Ranges,
    /// When to check again that no other shard lists our unprocessed messages as finished. We repeat this periodically,
    /// because restoring a shard from a backup brings back the positions that we removed from its checkpoint.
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

    /// Discards our copies of the other shards' checkpoints, so that the scan reads them again before its next batch.
    pub(crate) fn invalidate_cache(&mut self) {
        self.cache = None;
    }

    /// Returns the position at which our scan for processed messages must pause until the other shards' checkpoints
    /// have caught up. Cancel safe.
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

    /// Returns whether another shard's checkpoint proves that `message` is finished, even if its record has been
    /// purged.
    pub(crate) fn confirms_finished(&self, message: &RoutedMessage, log: &dyn Log) -> bool {
        self.are_versioned && self.all().any(|other| other.confirms_finished(message, log))
    }

    /// Notes which of the `missing` messages, which have no record, belong to this shard but may be listed as finished
    /// by another. [`apply_corrections`](Self::apply_corrections) later removes them from the other shards'
    /// checkpoints.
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

    /// Removes the messages that this shard never processed from the other shards' checkpoints, so that those shards
    /// cannot skip them after a resharding. Returns the newly removed positions once every shard is updated, and an
    /// empty set until then. Cancel safe.
    pub(crate) async fn apply_corrections(&mut self, shard: &ShardContext, own: &Checkpoint) -> Result<Ranges> {
        let started_at = Instant::now();
        if !self.pending_corrections.is_empty() {
            if self.uncover(shard, own, &self.pending_corrections.clone()).await? {
                return Ok(mem::take(&mut self.pending_corrections));
            }
        } else if !own.left_out.is_empty() && started_at >= self.recheck_at {
            // Remove our unprocessed messages (`left_out`) from the other checkpoints again, in case a restore has
            // brought them back. Omit positions from `next` on, which a replay may be processing right now. Also omit
            // those still to be scanned (`unsurveyed`), which a replay may have processed already.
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

    /// Removes `positions` from the finished positions of every other shard's checkpoint, because this shard moved past
    /// those messages without processing them. Returns whether that succeeded for all shards.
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
                // Leave the other checkpoint alone if only one of us has noticed a change at the broker or a
                // resharding. The other shard may have seen a replay that processed these messages, or its positions
                // may refer to a different log.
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
