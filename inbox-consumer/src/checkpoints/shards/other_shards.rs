//! Lets a [survey](crate::checkpoints::scan::Survey) read and correct the other shards' checkpoints.
//!
//! Shard A [lists shard B's messages as finished too](super), assuming that B has processed them. Suppose that B never
//! processed one of them, and a resharding then routes that message to A. In a replay, A would wrongly skip it.
//!
//! To prevent that, when B's survey finds the unprocessed message, B marks it as unfinished in all other checkpoints.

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

/// How long we wait for two shards' checkpoints to show the same shard configuration and the same
/// [tenure](crate::broker::LogProgress::tenure).
///
/// Every shard notices a real change within this time. If the checkpoints still differ, we assume that two processes
/// wrote different ids for the same tenure, and we treat the shards as in sync.
const MAX_TENURE_LAG: Duration = Duration::from_secs(30);

/// Limits the time spent on periodically rechecking the other shards' checkpoints. After each check, we wait this many
/// times as long as the check took, up to [`MAX_RECHECK_DELAY`].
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
    /// checkpoints are comparable. We also assume this once the checkpoints have differed for [`MAX_TENURE_LAG`].
    InSync,
    /// One of the two shards has seen a change, such as a rewind of the subscription, that the other has not noticed
    /// yet. Positions in their checkpoints are not comparable.
    OutOfSync,
    /// The other shard's [checkpointer](crate::checkpoints::checkpointer) has stopped, so its checkpoint will not
    /// advance.
    Abandoned,
}

impl OtherShard {
    /// Marks the other shard as out of sync if the broker's log no longer matches that shard's checkpoint, as after a
    /// truncation. To find out, we reread the checkpoint's [anchors](inbox_core::operators::Anchor).
    ///
    /// We cannot rely on the other shard for this check. It may update its checkpoint after a change at the broker
    /// before it has looked at the log.
    async fn compare_with_log(&mut self, shard: &ShardContext) {
        let Some(log) = shard.log.as_ref().filter(|_| self.state == SyncState::InSync) else {
            return;
        };
        if let Ok(LogMatch::Diverged { .. }) = verify_anchors(log, &self.checkpoint, &[], 0..0).await {
            self.state = SyncState::OutOfSync;
        }
    }

    /// Returns how far our [survey](crate::checkpoints::scan::Survey) may read before it must wait for this other
    /// shard. The survey uses and corrects the other shard's checkpoint, so it must not overtake that checkpoint.
    const fn survey_limit(&self) -> u64 {
        match self.state {
            SyncState::InSync => self.checkpoint.next,
            SyncState::OutOfSync => 0,
            SyncState::Abandoned => u64::MAX,
        }
    }

    /// Returns whether this other shard's checkpoint proves that `message` is finished.
    ///
    /// Being listed as finished is not enough, because a shard merely assumes that the other shards have processed
    /// their messages. We trust the checkpoint in two cases:
    ///
    /// - The message routes to the shard that wrote the checkpoint.
    /// - The message now routes to a newly added shard, but was consumed before that shard existed.
    fn confirms_finished(&self, message: &RoutedMessage, log: &dyn Log) -> bool {
        let since = self.checkpoint.shards_since.get(message.shard);
        let knows = message.shard == self.shard || since.is_some_and(|since| message.position() < *since);
        knows && self.state == SyncState::InSync && is_finished(&self.checkpoint, log, &message.fetched)
    }

    /// Returns whether this other shard's checkpoint lists `message` as finished, or may come to list it just because
    /// the message was acked. Only then does that checkpoint need a correction if `message` was never processed.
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

/// The other shards' checkpoints for one partition, as used by our [survey](crate::checkpoints::scan::Survey).
///
/// The survey can learn from these checkpoints that a message is finished. It also corrects them if they list a message
/// as finished that this shard should have processed but did not.
pub(crate) struct OtherShards {
    shards: Arc<ShardSet>,
    /// Whether the application has set a `shard_version`. If not, the routing may have changed without us being told.
    /// We then do not know which shard was responsible for a message, so we take no single shard's word that it is
    /// finished.
    are_versioned: bool,
    /// The other shards' checkpoints. We read them at most once between two updates of our own checkpoint.
    cache: Option<Vec<OtherShard>>,
    differs_since: HashMap<usize, Instant>,
    /// The positions that we still have to mark as unfinished in the other shards' checkpoints. Their messages route to
    /// this shard, but this shard never processed them. We do not save our survey's progress beyond the first of these
    /// positions.
    pending_corrections: Ranges,
    /// When to next reapply our corrections to the other shards' checkpoints. We do that periodically, because
    /// restoring a shard from a backup undoes the corrections.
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

    /// Discards our copies of the other shards' checkpoints, so that the survey reads them again before its next batch.
    pub(crate) fn invalidate_cache(&mut self) {
        self.cache = None;
    }

    /// Returns how far our [survey](crate::checkpoints::scan::Survey) may read before it must wait for the slowest
    /// other shard. The survey uses and corrects the other shards' checkpoints, so it must not overtake them. Cancel
    /// safe.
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

    /// Queues corrections to the other shards' checkpoints, which [`apply_corrections`](Self::apply_corrections) writes
    /// later.
    ///
    /// `missing` are acked messages that have no record. We queue each one that this shard should have processed, if
    /// another shard may wrongly list it as finished.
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

    /// Marks the messages that this shard never processed as unfinished in the other shards' checkpoints. Otherwise, if
    /// a resharding routed such a message to another shard, that shard would skip it. Cancel safe.
    ///
    /// If this call completes the queued corrections in every shard, it returns their positions. Otherwise, it returns
    /// an empty set.
    pub(crate) async fn apply_corrections(&mut self, shard: &ShardContext, own: &Checkpoint) -> Result<Ranges> {
        let started_at = Instant::now();
        if !self.pending_corrections.is_empty() {
            if self.uncover(shard, own, &self.pending_corrections.clone()).await? {
                return Ok(mem::take(&mut self.pending_corrections));
            }
        } else if !own.left_out.is_empty() && started_at >= self.recheck_at {
            // Reapply our earlier corrections, in case another shard was restored from a backup that lacks them.
            // `left_out` holds the positions that we found unprocessed. A replay can process those messages after all,
            // so omit two ranges:
            //
            // - Positions from `next` on, which a replay may be processing right now.
            // - `unsurveyed` positions, which a replay may have processed since we last looked up their records.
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

    /// Marks `positions` as unfinished in every other shard's checkpoint. Returns whether that succeeded for all
    /// shards.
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
                // Do not correct the other shard while it is out of sync with us, because our information may be
                // outdated. It may already have seen a replay that processed these messages. Or the log may have been
                // replaced, so that the same positions mean different messages in its checkpoint.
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
