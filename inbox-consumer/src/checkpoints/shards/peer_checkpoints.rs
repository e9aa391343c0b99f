//! [`PeerCheckpoints`]: asks the other shards what happened during a period that this shard may have lost in a restore.
//! Only [unversioned](super::unversioned) shards need this: without a `shard_version`, messages may have moved between
//! shards unannounced during that period.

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

/// Caches the other shards' checkpoint tables, so that we read each at most once per poll of our own database and the
/// broker.
pub(super) struct PeerCheckpoints<'s> {
    shards: &'s ShardSet,
    shard: &'s ShardContext,
    tables: HashMap<usize, TableRead<'s>>,
    has_warned: bool,
}

pub(super) struct GapExcerpt {
    /// The messages in this batch that route to other shards.
    pub(super) foreign: Vec<RoutedMessage>,
    /// The messages in this batch that route to this shard, but have no record here.
    pub(super) lost: Vec<Delivery>,
}

enum TableRead<'s> {
    /// The shard's checkpoint table, or `None` if the shard cannot keep checkpoints.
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

    /// Returns whether the other shards rule out that a message in this batch has moved between shards. We are checking
    /// the batch for lost commits, and a moved message could look lost here although another shard processed it. Every
    /// other shard must:
    ///
    /// - have a record for each message that routes to it (from `foreign`) and that its checkpoint lists as finished;
    /// - have no record for any `lost` message, which routes to this shard but has no record here;
    /// - have purged no records from that period, if any message is `lost`.
    pub(super) async fn explains_gap(
        &mut self,
        log: &LogReader,
        observation: &PartitionObservation<'_>,
        own: &Checkpoint,
        GapExcerpt { mut foreign, lost }: GapExcerpt,
    ) -> Result<bool, Failure> {
        let (shards, has_lost) = (self.shards, !lost.is_empty());
        // Work out how far back the other shards must still have records. Their clocks differ from ours, so use an age
        // rather than a timestamp.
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
                // Look up the records by id only, ignoring the payload. We only want to know whether the message was
                // routed to that shard. A record with a different payload means that the message was dead-lettered
                // there for reusing an id, which counts too.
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

    /// Returns the furthest position that the subscription has moved past, according to any shard's checkpoint. Below
    /// it, a message that routes to this shard may already have been processed, here or in another shard.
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
                    // Ignore a checkpoint that cannot be decoded. The task that maintains that shard's checkpoints
                    // reports it.
                    let other = table.and_then(|table| table.checkpoint(&own.subscription, &own.partition).ok()?);
                    end = end.max(other.map_or(0, |other| other.passed.end));
                }
                Err(failure) if needs_all || observation.progress.floor < end => return Err(failure),
                // Nothing suggests that the broker is replaying old messages, so continue without the unreachable
                // shard. One shard's outage must not stop the others.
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
