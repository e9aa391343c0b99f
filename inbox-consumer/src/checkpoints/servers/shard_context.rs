//! [`ShardContext`]: the store, log reader and settings of one database. Also logs the checkpoint warnings for it.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Checkpoints, Delivery, InboxStore, Message, MessageId, Result, Transactions};
use tokio::sync::Mutex;

use super::reader::LogReader;
use super::store::RecordStore;
use crate::broker::Log;
use crate::checkpoints::ledger::{Reason, Report, Unchecked, Warning};
use crate::engine::counts::LiveCounts;
use crate::engine::options::{Checkpointing, Comparison};
use crate::engine::outage::StoreHealth;
use crate::engine::parts::reused_ids::ReusedIds;
use crate::engine::parts::{Parts, Pause};

/// Advice that we append to log messages that suggest rewinding the subscription.
///
/// Suppose that a backup is taken, and a rewind then processes messages that we had moved past. Restoring that backup
/// loses their effects. We might not notice, because the backup's checkpoint is already past those messages.
const AFTER_A_REWIND: &str = "After a rewind, take a new backup: if you restore an earlier one, you must rewind again, and \
                              may get no further report.";

pub(crate) struct ShardContext {
    pub(crate) store: RecordStore,
    /// This shard's index in the consumer's list of shards.
    pub(crate) index: usize,
    /// `None` if checkpoints are turned off, or the broker has no log that we can read by position.
    pub(crate) log: Option<LogReader>,
    /// The topics or queue that this consumer reads. We record them in the group's
    /// [notes](inbox_core::for_consumers::GroupNotes), even if the broker has no log and so gets no checkpoints.
    pub(crate) source: Option<String>,
    pub(crate) mode: Checkpointing,
    pub(crate) retention: Option<Duration>,
    /// The time to live of new records, if the store expires records by itself, as Redis does.
    pub(crate) expiry: Option<Duration>,
    pub(crate) health: Arc<StoreHealth>,
    pub(crate) pause: Arc<Pause>,
    pub(crate) counts: LiveCounts,
    reused_ids: Arc<ReusedIds>,
    has_checkpointer: AtomicBool,
    /// Whether we have warned that the [id source](crate::IdSource) has changed. We warn only once per shard. During a
    /// rolling deployment, old and new versions run side by side, and each would detect a change on every poll.
    has_warned_of_ids: AtomicBool,
    /// Lets only one `find_recorded` call run its lookup at a time. The lookup tries to insert each record, as a worker
    /// would, and then rolls back. Two concurrent lookups of the same message would conflict on that insert.
    scan_lock: Mutex<()>,
}

impl ShardContext {
    pub(crate) fn new(parts: &Parts, index: usize, log: Option<Arc<dyn Log>>) -> Self {
        let (shard, options) = (&parts.shards[index], &parts.options);
        let (expiry, source) = (shard.inbox.store().retention(), parts.broker.source());
        let is_on = options.checkpointing != Checkpointing::Off && shard.inbox.store().checkpoints().is_some();
        Self {
            has_checkpointer: AtomicBool::new(is_on && (log.is_some() || source.is_some())),
            store: RecordStore::new(shard.inbox.clone(), shard.upkeep.clone()),
            has_warned_of_ids: AtomicBool::new(false),
            index,
            log: log.map(LogReader::new),
            source,
            mode: options.checkpointing,
            retention: options.retention.or(expiry),
            expiry: expiry.map(|expiry| expiry.max(options.retention.unwrap_or_default())),
            health: Arc::clone(&shard.health),
            pause: Arc::clone(&shard.pause),
            counts: parts.counts.clone(),
            reused_ids: Arc::clone(&shard.reused_ids),
            scan_lock: Mutex::new(()),
        }
    }

    pub(crate) async fn table(&self) -> Result<CheckpointTable<'_>> {
        self.store.table().await
    }

    pub(crate) fn has_checkpointer(&self) -> bool {
        self.has_checkpointer.load(Ordering::Relaxed)
    }

    /// Records that this shard's checkpointer has stopped, so that the other shards' checkpointers do not wait for it.
    pub(crate) fn mark_checkpointer_stopped(&self) {
        self.has_checkpointer.store(false, Ordering::Relaxed);
    }

    /// Returns what a record must match to prove that `message` was processed. That is normally just the id. If the
    /// consumer dead-letters messages that reuse another message's id, the payload must match too.
    pub(crate) fn delivery(&self, message: &Message) -> Delivery {
        match self.reused_ids.comparison(message) {
            Comparison::Off | Comparison::Warn => Delivery::new(message.id),
            Comparison::DeadLetter => message.id.with_payload(&message.payload),
        }
    }

    /// Returns the deliveries that have a record.
    ///
    /// Pass only messages that no worker is processing. The lookup tries to insert each record and then rolls back, so
    /// it would conflict with a worker that is inserting the same record.
    pub(crate) async fn find_recorded(&self, mut deliveries: Vec<Delivery>) -> Result<HashSet<Delivery>> {
        let ids: Vec<MessageId> = deliveries.iter().map(Delivery::id).collect();
        let possible = self.store.may_have_records(self.store.group(), &ids).await?;
        let possible: HashSet<_> = possible.into_iter().collect();
        deliveries.retain(|delivery| possible.contains(&delivery.id()));
        let _guard = self.scan_lock.lock().await;
        let missing = self.store.find_missing(&deliveries).await?;
        Ok(deliveries
            .into_iter()
            .filter(|delivery| !missing.contains(delivery))
            .collect())
    }

    pub(crate) fn report(&self, report: Report, checkpoint: &Checkpoint) {
        match report {
            Report::Warning(warning) => self.log_warning(warning, checkpoint),
            Report::Unchecked(unchecked) => self.report_unchecked(&checkpoint.partition, unchecked),
        }
    }

    fn report_unchecked(&self, partition: &str, unchecked: Unchecked) {
        let (group, positions) = (self.store.group(), unchecked.positions);
        self.counts.unchecked(group, positions);
        let since = humantime::format_rfc3339_seconds(unchecked.since);
        if unchecked.reason == Reason::OtherIds {
            tracing::error!(
                code = "possible_loss_id_source_changed",
                %group, partition, position = unchecked.position, messages = positions, %since,
                reason = unchecked.reason.text(),
                help = "Do not rewind, unless the database was also restored or failed over and your tables lack the \
                        effects of these messages.",
                "cannot verify that acknowledged messages were processed, probably because the id source changed; a \
                 rewind could repeat effects"
            );
            return;
        }
        tracing::error!(
            code = match unchecked.reason {
                Reason::Deleted => "possible_loss_messages_deleted",
                Reason::Released => "possible_loss_checkpoint_released",
                Reason::Purged => "possible_loss_records_purged",
                Reason::NoCheckpoint => "possible_loss_before_checkpoint",
                Reason::UnknownLog => "possible_loss_unknown_log",
                Reason::Moved => "possible_loss_subscription_moved",
                Reason::OtherDatabase => "possible_loss_other_database",
                Reason::Unversioned => "possible_loss_unversioned_shards",
                Reason::OtherIds => "possible_loss_id_source_changed",
            },
            %group, partition, position = unchecked.position, messages = positions, %since,
            reason = unchecked.reason.text(),
            help = format!(
                "`reason` says what to do. A rewind also repeats the effects of messages whose records were only \
                 purged. If two primaries accepted commits, earlier effects are missing too: run `inbox checkpoints \
                 reset`, and rewind to before the split. {AFTER_A_REWIND}"
            ),
            "cannot verify or reprocess acknowledged messages; if the database was restored or failed over, their \
             effects may be missing"
        );
    }

    fn log_warning(&self, warning: Warning, checkpoint: &Checkpoint) {
        let (group, partition) = (self.store.group(), &checkpoint.partition);
        match warning {
            Warning::LogReplaced => tracing::warn!(
                code = "broker_log_replaced",
                %group, partition,
                help = "Find out what changed. The checkpoint restarts after the last message that it recognizes, so \
                        only records protect later messages from a replay. The old checkpoint is kept in case the \
                        original topic or stream returns.",
                "the topic or stream was recreated or truncated, or message ids changed; redelivered messages with \
                 purged records could run twice"
            ),
            Warning::IdsChanged if self.has_warned_of_ids.swap(true, Ordering::Relaxed) => {}
            Warning::IdsChanged => tracing::warn!(
                code = "id_source_changed",
                %group, partition,
                help = "Do not rewind: earlier messages were recorded under other ids, and are not reread. Take a new \
                        backup once all consumers use the same id source. If the id source is unchanged, the topic or \
                        stream was replaced. Logged once.",
                "a known message now has a different id, so the id source probably changed; a rewind would repeat \
                 effects"
            ),
            Warning::FormerLogReturned => {
                tracing::warn!(
                    code = "broker_log_returned",
                    %group, partition,
                    help = "No action is needed if this was intended, as after a broker failback. Otherwise, check \
                            which cluster the consumer connects to.",
                    "the broker is serving an earlier topic or stream again after a replacement; resuming from its \
                     saved checkpoint"
                );
            }
            Warning::AnchorsDeleted => tracing::warn!(
                code = "checkpoint_messages_deleted",
                %group, partition,
                help = "This is expected after compaction. Otherwise, check the broker for data loss. Beyond the last \
                        such message that remains, the checkpoint covers only messages that still have a record.",
                "the broker deleted or lost messages that the checkpoint relies on; replayed messages with purged \
                 records could run twice"
            ),
            Warning::FilterChanged => tracing::warn!(
                code = "subscription_filter_changed",
                %group, partition,
                help = format!("If you need those messages, rewind the subscription. {AFTER_A_REWIND}"),
                "the subscription's filter changed; older messages that the previous filter excluded are processed \
                 only after a rewind"
            ),
            Warning::ShardsChanged => tracing::warn!(
                code = "shards_changed_early",
                %group, partition, shard = self.index, position = checkpoint.next,
                help = format!("Only if a shard was restored, rewind the subscription to `position`. {AFTER_A_REWIND}"),
                "sharding may have changed before all shards caught up; a restored shard's lost messages are \
                 reprocessed only after a rewind"
            ),
            Warning::MovedForward { position, positions } => tracing::warn!(
                code = "subscription_moved_forward",
                %group, partition, position, positions,
                help = format!(
                    "An operator, another program or the broker's retention moved it, and the checkpoint does not \
                     cover those messages. If the database was restored, rewind the subscription to `position`. \
                     {AFTER_A_REWIND}"
                ),
                "the subscription was moved forward; effects may be missing for any skipped messages that have no \
                 record"
            ),
            Warning::Unprocessed { position } => tracing::warn!(
                code = "subscription_passed_unrecorded",
                %group, partition, position,
                help = format!(
                    "The broker may have truncated the topic or stream and reused its positions. Only if the effects \
                     of these messages are missing, rewind the subscription to `position`. {AFTER_A_REWIND}"
                ),
                "the subscription is past messages that have no record; either their records were purged, or they were \
                 never processed"
            ),
            Warning::OtherDatabase { position } => tracing::warn!(
                code = "subscription_shared",
                %group, partition, position,
                help = format!(
                    "A replay would process them here. If this database was restored, its own lost messages may be \
                     among them, so rewind the subscription to `position`. If the other database is a former primary, \
                     stop it, and rewind to before the split. {AFTER_A_REWIND}"
                ),
                "a consumer that uses another database acknowledged messages on this subscription; their effects may \
                 be missing from this database"
            ),
        }
    }
}
