//! [`PeerCheckpoints`]: consults the other [unversioned](super::unversioned) shards about a period that this shard may
//! have lost in a restore. Messages may have moved between shards during that period.

use std::collections::hash_map::{Entry, HashMap};
use std::time::UNIX_EPOCH;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Delivery, Result};

use super::routed_message::RoutedMessage;
use super::shard_set::{ShardSet, none_if_unsupported, shard_request, shard_unavailable};
use crate::checkpoints::evidence::notes;
use crate::checkpoints::ledger::{PartitionObservation, is_finished, records_needed_since};
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};
use crate::engine::options::Checkpointing;

/// Caches the other shards' checkpoint tables for the duration of one poll, reading each at most once.
pub(super) struct PeerCheckpoints<'s> {
    shards: &'s ShardSet,
    shard: &'s ShardContext,
    tables: HashMap<usize, TableRead<'s>>,
    has_warned: bool,
}

pub(super) struct GapExcerpt {
    /// The messages of other shards.
    pub(super) foreign: Vec<RoutedMessage>,
    /// The messages of this shard that have no record in it.
    pub(super) lost: Vec<Delivery>,
}

enum TableRead<'s> {
    /// `None` for a shard without checkpoints.
    Table(Option<CheckpointTable<'s>>),
    Failed,
}

impl<'s> PeerCheckpoints<'s> {
    pub(super) fn new(shards: &'s ShardSet, shard: &'s ShardContext) -> Self {
        Self {
            shards,
            shard,
            tables: HashMap::new(),
            has_warned: false,
        }
    }

    /// Returns whether the other shards rule out that a message in this batch from the gap has moved between shards.
    /// Every other shard must:
    ///
    /// - have a record for each of its own (`foreign`) messages that its checkpoint lists as finished;
    /// - have no record for any `lost` message;
    /// - have purged no records from that period, if any message is `lost`.
    pub(super) async fn explains_gap(
        &mut self,
        log: &LogReader,
        observation: &PartitionObservation<'_>,
        own: &Checkpoint,
        GapExcerpt { mut foreign, lost }: GapExcerpt,
    ) -> Result<bool, Failure> {
        let (shards, has_lost) = (self.shards, !lost.is_empty());
        // Shards have different clocks, so pass an age between them rather than a timestamp.
        let age = observation
            .now
            .duration_since(records_needed_since(own))
            .unwrap_or_default();
        for peer in shards.except(self.shard) {
            let mut peer_messages: Vec<RoutedMessage>;
            (peer_messages, foreign) = foreign.into_iter().partition(|message| message.shard == peer.index);
            if peer_messages.is_empty() && !has_lost {
                continue;
            }
            let table = self.table(peer).await?;
            let explains = async {
                let Some(table) = table else {
                    return Result::<_>::Ok(!has_lost);
                };
                let other = table.checkpoint(&own.subscription, &own.partition)?;
                peer_messages.retain(|message| {
                    other
                        .iter()
                        .any(|other| is_finished(other, &*log.inner, &message.fetched))
                });
                // Match by id only. If the id has a record with a different payload, the message was dead-lettered in
                // that shard, so it was still routed there.
                for message in &mut peer_messages {
                    message.delivery = message.delivery.id().into();
                }
                let since = table.now().checked_sub(age).unwrap_or(UNIX_EPOCH);
                let missing = shards.look_up_records(peer_messages).await?.missing;
                if !missing.is_empty() {
                    let forgotten = table.forgotten().await?;
                    if missing
                        .iter()
                        .any(|message| !forgotten.contains(&message.delivery.id()))
                    {
                        return Ok(false);
                    }
                }
                if has_lost && !peer.find_recorded(lost.clone()).await?.is_empty() {
                    return Ok(false);
                }
                Ok(!has_lost || notes::rules_out_purge(peer, table.notes()?, table.now(), since).await?)
            };
            if !shard_request(peer, explains).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the highest position that any shard's checkpoint has passed. Below it, a message that routes to this
    /// shard may already have been processed, here or elsewhere.
    pub(super) async fn passed_until(
        &mut self,
        observation: &PartitionObservation<'_>,
        own: &Checkpoint,
    ) -> Result<u64, Failure> {
        let mut end = own.passed.end;
        let needs_all = observation.has_moved(own) || self.shard.mode == Checkpointing::StopAtLoss;
        for peer in self.shards.except(self.shard) {
            match self.table(peer).await {
                Ok(table) => {
                    // Ignore a damaged row here, because that shard's own checkpointer reports it.
                    let other = table.and_then(|table| table.checkpoint(&own.subscription, &own.partition).ok()?);
                    end = end.max(other.map_or(0, |other| other.passed.end));
                }
                Err(failure) if needs_all || observation.progress.floor < end => return Err(failure),
                // Nothing suggests a replay, so continue without the unreachable shard. One shard's outage must not
                // stop the others.
                Err(_) => self.warn_unreachable(peer.index),
            }
        }
        Ok(end)
    }

    fn warn_unreachable(&mut self, shard: usize) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                group = %self.shard.store.group(), shard,
                "cannot ask a shard how far it has got; if messages have just moved from it to a restored shard, a replay \
                 repeats those whose records are purged. Set `Consumer::shard_version` to let the shards agree on each move"
            );
        }
    }

    async fn table(&mut self, peer: &'s ShardContext) -> Result<Option<&CheckpointTable<'s>>, Failure> {
        if !peer.has_checkpointer() {
            return Ok(None);
        }
        if let Entry::Vacant(entry) = self.tables.entry(peer.index) {
            let read = async { none_if_unsupported(peer.table().await) };
            entry.insert(
                shard_request(peer, read)
                    .await
                    .map_or(TableRead::Failed, TableRead::Table),
            );
        }
        match &self.tables[&peer.index] {
            TableRead::Table(table) => Ok(table.as_ref()),
            TableRead::Failed => Err(Failure::Shard(shard_unavailable(peer.index))),
        }
    }
}
