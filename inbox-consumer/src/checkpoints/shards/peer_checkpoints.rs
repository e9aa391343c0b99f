//! [`PeerCheckpoints`]: asks the other shards whether they have processed messages that now route to this shard.
//!
//! A shard that is restored from a backup reprocesses the acked messages for which it has no record. But if the routing
//! has changed since the backup, another shard may have processed some of them, and their effects would be repeated.
//!
//! Only [unversioned](super::unversioned) shards need to ask. An application that sets a `shard_version` announces each
//! routing change by raising it.

use std::collections::hash_map::{Entry, HashMap};
use std::time::UNIX_EPOCH;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Delivery, Result};

use super::routed_message::RoutedMessage;
use super::shard_set::{ShardSet, none_if_unsupported, shard_request, shard_unavailable};
use crate::broker::Fetched;
use crate::checkpoints::evidence::notes;
use crate::checkpoints::ledger::{PartitionObservation, is_finished, records_needed_since};
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};
use crate::engine::options::Checkpointing;

/// Caches the other shards' checkpoint tables, so that we read each at most once per round of checkpoint updates.
pub(crate) struct PeerCheckpoints<'s> {
    shards: &'s ShardSet,
    shard: &'s ShardContext,
    /// The shards to ask. Empty unless the shards are unversioned.
    peers: Vec<&'s ShardContext>,
    tables: HashMap<usize, TableRead<'s>>,
    has_warned: bool,
}

enum TableRead<'s> {
    /// The shard's checkpoint table, or `None` if the shard cannot keep checkpoints.
    Table(Option<CheckpointTable<'s>>),
    Failed,
}

impl<'s> PeerCheckpoints<'s> {
    pub(super) fn new(shards: &'s ShardSet, shard: &'s ShardContext, peers: Vec<&'s ShardContext>) -> Self {
        Self {
            shards,
            shard,
            peers,
            tables: HashMap::new(),
            has_warned: false,
        }
    }

    /// Returns whether the other shards rule out that the routing has changed for a batch of acked messages.
    ///
    /// The caller wants to reprocess the `lost` messages, which route to this shard but have no record here. If the
    /// routing has changed, another shard may already have processed them. We therefore require of every other shard:
    ///
    /// - It has a record for each of the batch's `foreign` messages that routes to it and that its checkpoint lists as
    ///   finished. Records that an operator deleted with `forget` are exempt.
    /// - It has no record for any `lost` message.
    /// - If there are `lost` messages, it has purged no records from that period. A purge could have deleted the
    ///   records that we are looking for.
    pub(crate) async fn explains_gap(
        &mut self,
        log: &LogReader,
        observation: &PartitionObservation<'_>,
        own: &Checkpoint,
        mut foreign: Vec<RoutedMessage>,
        lost: &[Fetched<u64>],
    ) -> Result<bool, Failure> {
        let (shards, has_lost) = (self.shards, !lost.is_empty());
        let lost: Vec<Delivery> = lost.iter().map(|fetched| fetched.message.id.into()).collect();
        // We will check below that the other shards have purged no records since these messages were first delivered.
        // Their clocks differ from ours, so express that time as an age rather than a timestamp.
        let age = observation
            .now
            .duration_since(records_needed_since(own))
            .unwrap_or_default();
        for peer in self.peers.clone() {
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
                // Look up the records by id only, because we only want to know whether the message was routed to that
                // shard. Even if the shard has a record with this id and another payload, it still received our
                // message, and dead-lettered it for reusing the id.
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

    /// Returns the furthest position that the subscription has ever moved past, according to any shard's checkpoint.
    /// Any message below that position may already have been processed, in this shard or another.
    pub(crate) async fn passed_until(
        &mut self,
        observation: &PartitionObservation<'_>,
        own: &Checkpoint,
    ) -> Result<u64, Failure> {
        let mut end = own.passed.end;
        let needs_all = observation.has_moved(own) || self.shard.mode == Checkpointing::StopAtLoss;
        for peer in self.peers.clone() {
            match self.table(peer).await {
                Ok(table) => {
                    // Ignore a checkpoint that cannot be decoded. That shard's checkpointer reports it.
                    let other = table.and_then(|table| table.checkpoint(&own.subscription, &own.partition).ok()?);
                    end = end.max(other.map_or(0, |other| other.passed.end));
                }
                Err(failure) if needs_all || observation.progress.floor < end => return Err(failure),
                // The other shard is unreachable. Its checkpoint matters only if the broker is replaying old messages,
                // and nothing suggests that. Continue without it, so that one shard's outage does not stop the others.
                Err(_) => self.warn_unreachable(peer.index),
            }
        }
        Ok(end)
    }

    fn warn_unreachable(&mut self, shard: usize) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                code = "shard_checkpoint_unreadable",
                group = %self.shard.store.group(), shard,
                help = "Check that the database of `shard` is reachable. Only messages with purged records are at \
                        risk, and only if they just moved from that shard to one restored from a backup. To track such \
                        moves, set `Consumer::shard_version`; see docs/src/shards.md.",
                "another database shard's checkpoint is unreadable; processing continues, but a replay after \
                 resharding and a restore could repeat effects"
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
