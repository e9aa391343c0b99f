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
use crate::broker::follow_up_mark;
use crate::checkpoints::ledger::{Reason, Report, Unchecked, Warning};
use crate::engine::counts::LiveCounts;
use crate::engine::options::Checkpointing;
use crate::engine::outage::StoreHealth;
use crate::engine::parts::gap_check::GapCheckStatus;
use crate::engine::parts::reused_ids::ReusedIds;
use crate::engine::parts::{Parts, Pause};

/// Advice that we append to log messages that suggest rewinding the subscription.
///
/// Suppose that a backup is taken, and a rewind then processes messages that we had moved past. Restoring that backup
/// loses their effects. We might not notice, because the backup's checkpoint is already past those messages.
const AFTER_A_REWIND: &str = "For the rewind commands, see docs/src/restore.md. After a rewind, take a new backup: \
                              restoring an older one needs the same rewind, possibly without a warning.";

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
    pub(crate) gap_check: Arc<GapCheckStatus>,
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

/// Returns the time to live that a shard's store gives to new records.
///
/// The consumer's retention becomes a store's time to live only when that shard starts. At least one shard has started
/// by now, and shows whether the others will expire records too.
fn expiry(parts: &Parts, index: usize) -> Option<Duration> {
    let of = |index: usize| {
        let inbox = &parts.shards[index].inbox;
        inbox.store().retention(inbox.group())
    };
    let will_expire = (0..parts.shards.len()).any(|index| of(index).is_some());
    of(index).or_else(|| parts.options.retention.filter(|_| will_expire))
}

impl ShardContext {
    pub(crate) fn new(parts: &Parts, index: usize, log: Option<Arc<dyn Log>>) -> Self {
        let (shard, options) = (&parts.shards[index], &parts.options);
        let (expiry, source) = (expiry(parts, index), parts.broker.source());
        let is_on = options.checkpointing != Checkpointing::Off && shard.inbox.store().checkpoints().is_some();
        Self {
            has_checkpointer: AtomicBool::new(is_on && (log.is_some() || source.is_some())),
            store: RecordStore::new(shard.inbox.clone()),
            has_warned_of_ids: AtomicBool::new(false),
            index,
            log: log.map(LogReader::new),
            source,
            mode: options.checkpointing,
            retention: options.retention.or(expiry),
            expiry: expiry.map(|expiry| expiry.max(options.retention.unwrap_or_default())),
            health: Arc::clone(&shard.health),
            pause: Arc::clone(&shard.pause),
            gap_check: Arc::clone(&shard.gap_check),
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
        self.gap_check.turn_off();
    }

    /// Returns what a record must match to prove that `message` was processed: the id, and also the fingerprint if the
    /// consumer would dead-letter `message` for reusing another message's id.
    pub(crate) fn delivery(&self, message: &Message) -> Delivery {
        let delivery = self.reused_ids.comparison().delivery(message.id, message);
        match delivery.fingerprint() {
            // A follow-up's fingerprint covers only its payload.
            Some(payload) if follow_up_mark::is_marked(message, payload) => Delivery::new(message.id),
            _ => delivery,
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
        let help = match unchecked.reason {
            Reason::OtherIds => "Do not reset the group's offsets, unless the database was also restored or failed \
                                 over after `since` and your tables lack the effects from offset `position` on. See \
                                 docs/src/runbooks/missing-effects.md."
                .into(),
            _ => format!(
                "Check for a restore or failover after `since`, and your tables for effects from offset `position` on. \
                 Then follow `reason` and docs/src/runbooks/missing-effects.md. If two primaries accepted commits, \
                 earlier effects are missing too: run `inbox checkpoints reset`, and rewind to before the split. \
                 {AFTER_A_REWIND}"
            ),
        };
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
            reason = unchecked.reason.text(), help,
            "acknowledged messages cannot be verified or reprocessed automatically; if the database was restored or \
             failed over, effects may be missing"
        );
    }

    fn log_warning(&self, warning: Warning, checkpoint: &Checkpoint) {
        let (group, partition) = (self.store.group(), &checkpoint.partition);
        match warning {
            Warning::LogReplaced => tracing::warn!(
                code = "broker_log_replaced",
                %group, partition,
                help = "Ask whether someone recreated the topic or stream, or changed how ids are derived. The old \
                        checkpoint is kept in case the original returns. See docs/src/runbooks/missing-effects.md.",
                "the topic or stream was recreated or truncated, or message ids changed; replayed messages can become \
                 dead letters"
            ),
            Warning::IdsChanged if self.has_warned_of_ids.swap(true, Ordering::Relaxed) => {}
            Warning::IdsChanged => tracing::warn!(
                code = "id_source_changed",
                %group, partition,
                help = "Do not reset the group's offsets: earlier messages are recorded under their old ids. Take a \
                        new backup once all consumers derive ids the same way. If no deployment changed that, the \
                        topic or stream was replaced. See docs/src/runbooks/missing-effects.md. Logged once.",
                "a processed message now has a different id, probably because a deployment changed how ids are \
                 derived; replayed messages become dead letters"
            ),
            Warning::FormerLogReturned => {
                tracing::warn!(
                    code = "broker_log_returned",
                    %group, partition,
                    help = "No action is needed if this was intended, as after a broker failback. Otherwise, check \
                            which cluster the consumer connects to.",
                    "the broker switched back to a topic or stream that had been replaced; replayed messages that its \
                     saved checkpoint covers are skipped"
                );
            }
            Warning::AnchorsDeleted => tracing::warn!(
                code = "checkpoint_messages_deleted",
                %group, partition,
                help = "No action is needed if the topic is compacted. Otherwise, check the broker for data loss; see \
                        docs/src/runbooks/missing-effects.md.",
                "the broker no longer has some processed messages, so the checkpoint covers less; a replay can cause \
                 dead letters"
            ),
            Warning::FilterChanged => tracing::warn!(
                code = "subscription_filter_changed",
                %group, partition,
                help = format!(
                    "If you do not need those messages, do nothing. Otherwise, rewind the subscription (reset its \
                     offset) to the first one that you need. {AFTER_A_REWIND}"
                ),
                "the subscription's filter changed; older messages that only the new filter matches will not be \
                 processed"
            ),
            Warning::ShardsChanged => tracing::warn!(
                code = "shards_changed_early",
                %group, partition, shard = self.index, position = checkpoint.next,
                help = format!(
                    "If no shard was restored from a backup, do nothing. Otherwise, its lost messages are not \
                     reprocessed automatically, so rewind the subscription to offset `position`. {AFTER_A_REWIND}"
                ),
                "the database shards may have been reconfigured before this shard caught up; if it was restored, \
                 effects may be missing"
            ),
            Warning::MovedForward { position, positions } => tracing::warn!(
                code = "subscription_moved_forward",
                %group, partition, position, positions,
                help = format!(
                    "It skipped `positions` offsets, starting at `position`. Ask whether an operator or another \
                     program moved it, and check whether the broker's retention deleted them. If you need them, or the \
                     database was restored, rewind to `position`. {AFTER_A_REWIND}"
                ),
                "the subscription's offset jumped forward; any skipped messages that were not processed before are \
                 missing their effects"
            ),
            Warning::Unprocessed { position } => tracing::warn!(
                code = "subscription_passed_unrecorded",
                %group, partition, position,
                help = format!(
                    "Check your tables for the effects of the messages from offset `position` on. If present, the \
                     records were only purged; do nothing. If missing, the broker may have reused offsets after a \
                     truncation; rewind to `position`. {AFTER_A_REWIND}"
                ),
                "the subscription's offset is past messages that have no record; if they were never processed, their \
                 effects are missing"
            ),
            Warning::OtherDatabase { position } => tracing::warn!(
                code = "subscription_shared",
                %group, partition, position,
                help = format!(
                    "Find that consumer, and see docs/src/runbooks/missing-effects.md. A replay would process its \
                     messages here. If this database was restored, rewind to offset `position` to recover its own \
                     lost messages. If the other database is a former primary, stop it, and rewind to before the \
                     split. {AFTER_A_REWIND}"
                ),
                "a consumer that uses another database acknowledged messages on this subscription; their effects may \
                 be missing from this database"
            ),
        }
    }
}
