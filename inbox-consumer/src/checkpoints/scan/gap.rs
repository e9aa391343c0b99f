//! Checks a [gap](Ledger::gap) for messages whose commits the database has lost.
//!
//! If the consumer merely crashed, every message in the gap has a record. After a database restore or failover, some
//! have none. We only report those if something else, such as a purge or an offset reset, can explain the missing
//! records.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_core::operators::Anchor;
use tokio::time::{Instant, timeout};

use crate::broker::Fetched;
use crate::checkpoints::evidence::{has_other_id, notes};
use crate::checkpoints::ledger::{
    IdChange, LIVENESS_INTERVAL, Ledger, ObservationWindow, PartitionObservation, Reason, is_archive_of, is_finished,
    mixed_ids_until, records_needed_since,
};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext, excerpt_anchors};
use crate::checkpoints::shards::{RoutedMessage, Shards};

/// How long we retry reading messages from before an offset reset. If the broker still cannot serve them, we move on
/// without checking whether the database has lost their commits. The timeout is long enough to outlast a broker
/// restart.
const UNREADABLE_LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for checking whether the [id source](crate::IdSource) has changed. That check reads messages from other
/// partitions, and an unreadable one must not hold up this partition.
const ID_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How many positions before a gap we check for a change of the [id source](crate::IdSource).
const ID_CHECK_POSITIONS: u64 = 500;

/// What we remember between the batches of a [gap](Ledger::gap). Reset when the [window](ObservationWindow) ends.
#[derive(Default)]
pub(crate) struct GapScanState {
    /// Whether we have already compared the broker's total number of deliveries with the number of acked messages, and
    /// found no sign that an offset reset skipped messages. Later batches do not repeat the comparison.
    has_enough_deliveries: bool,
    /// The cached value of [`LostMessages::other_ids_until`].
    other_ids_until: Option<u64>,
    /// When we first found that the broker has deleted messages that we need to check for lost commits. If other
    /// processes share the partition, we wait briefly before reporting that. They may yet confirm in the checkpoint
    /// that they processed those messages, which makes the check unnecessary.
    waiting_since: Option<Instant>,
    /// When our reads of messages from the broker started failing.
    failing_since: Option<Instant>,
}

/// The result of checking one batch of a [gap](Ledger::gap) with [`GapScan::check_next`].
pub(crate) enum GapCheck {
    /// The checkpoint has moved past the batch, and none of its messages needs to be reprocessed.
    Advanced,
    /// The batch cannot be checked yet. Try again after the next poll of the database and the broker.
    RetryLater,
    /// Some messages may be lost, but we cannot tell before a later poll. New deliveries must wait until then, because
    /// lost messages are reprocessed first.
    Undecided,
    Lost(LostMessages),
}

/// Acked messages without a record. Once they have been rerun or kept as dead letters, the checkpoint can advance to
/// `end`.
pub(crate) struct LostMessages {
    pub(crate) messages: Vec<Fetched<u64>>,
    pub(crate) end: u64,
    pub(crate) seen: Vec<Anchor>,
    /// The messages below this position are in doubt, because they may have records under other ids.
    pub(crate) other_ids_until: u64,
}

pub(crate) struct GapScan<'g, 's> {
    pub(crate) shard: &'g ShardContext,
    pub(crate) log: &'g LogReader,
    pub(crate) shards: &'g Shards,
    pub(crate) poll: &'g ShardPoll<'s>,
    pub(crate) observation: &'g PartitionObservation<'g>,
    pub(crate) window: &'g ObservationWindow,
    pub(crate) ledger: &'g mut Ledger,
    pub(crate) state: &'g mut GapScanState,
}

impl GapScan<'_, '_> {
    /// Looks up the records of the first few hundred messages in a [gap](Ledger::gap). Either advances the checkpoint
    /// past them, or returns the lost messages that must be reprocessed first.
    pub(crate) async fn check_next(mut self, Range { start, mut end }: Range<u64>) -> Result<GapCheck, Failure> {
        let row = self.ledger.row();
        // Messages below `reread_from` must not be reprocessed even if they have no record, for example because an
        // offset reset skipped them on purpose. End the batch there, so that one rule applies to all its messages.
        let was_moved = start < row.reread_from;
        if was_moved {
            end = end.min(row.reread_from);
        }
        // End the batch at the first position that the checkpoint lists as acked by our consumers. That entry was
        // written after the message's commit, so the database must still have the commit. If we read on and the broker
        // had deleted the message, we would wrongly report a possible loss.
        let acked_from = row.evidence.acked.iter().next().map(|acked| acked.start);
        let unknown = start
            ..acked_from
                .filter(|from| start < *from)
                .map_or(end, |from| end.min(from));
        let mut excerpt = match self.log.read(&row.partition, unknown).await {
            Err(Failure::Log(_)) if self.window.was_released => {
                self.ledger.defer_gap_to_survey(end, Some((start, Reason::Released)));
                return Ok(GapCheck::Advanced);
            }
            // Do not retry forever if the messages are from before an offset reset. The operator may have made that
            // reset precisely to get past a corrupt message. Giving up costs little, because we would only report
            // missing records in this range, and never reprocess the messages.
            Err(Failure::Log(error)) if was_moved => {
                let failing_since = self.state.failing_since.get_or_insert_with(Instant::now);
                if failing_since.elapsed() < UNREADABLE_LOG_TIMEOUT {
                    return Err(Failure::Log(error));
                }
                self.ledger.defer_gap_to_survey(end, Some((start, Reason::Moved)));
                return Ok(GapCheck::Advanced);
            }
            excerpt => excerpt?,
        };
        self.state.failing_since = None;
        if excerpt.deleted > 0 {
            let waiting_since = self.state.waiting_since.get_or_insert_with(Instant::now);
            if self.window.is_shared(self.observation) && waiting_since.elapsed() < LIVENESS_INTERVAL {
                return Ok(GapCheck::RetryLater);
            }
            self.ledger.on_gap_deleted(excerpt.deleted);
        }

        let mut seen = excerpt_anchors(&excerpt);
        let (row, tail) = (self.ledger.row(), excerpt.end - 1);
        if !row.filter.is_empty() && seen.last().is_none_or(|seen| seen.position < tail) {
            seen.extend(self.log.anchor_at(&row.partition, tail).await?);
        }
        (excerpt.messages).retain(|fetched| !is_finished(row, &*self.log.inner, fetched));
        let (lost, foreign) = self.find_missing(excerpt.messages).await?;
        let unchecked = match lost.first() {
            first if was_moved => first.map(|first| (first.receipt, Reason::Moved)),
            Some(first) => self
                .other_explanation(first)
                .await?
                .map(|reason| (first.receipt, reason)),
            None => None,
        };
        if let Some((first, reason)) = unchecked {
            // Unless the application sets a `shard_version`, we do not notice when it changes how messages are routed
            // to shards. A message that now routes to another shard may then have been processed and lost in this one.
            // Include such messages in the range that we report as possibly lost.
            let first_foreign = foreign.first().filter(|_| self.shards.is_unversioned());
            let first = first_foreign.map_or(first, |message| first.min(message.position()));
            self.ledger.defer_gap_to_survey(end, Some((first, reason)));
        } else if was_moved {
            // All of this shard's messages have a record, but an offset reset may have skipped messages of other
            // shards. Marking the whole range as finished would count those as processed too. Leave the range to the
            // survey, which looks up records in every shard.
            self.ledger.defer_gap_to_survey(excerpt.end, None);
        } else if let Some(last) = lost.iter().rfind(|fetched| self.overlaps_id_change(fetched)) {
            // The id source has changed, so messages up to `last` may have records under their old ids. Just after the
            // change, we do not know yet whether a process with those ids is still running, so wait until it has had
            // time to update the checkpoint.
            let row = self.ledger.row();
            let change = IdChange::latest(&row.subscription, self.poll.stored(&row.partition));
            if change.is_some_and(|change| change.is_recent(self.observation.now)) {
                return Ok(GapCheck::Undecided);
            }
            // Report the messages instead of reprocessing them. Later messages can still be reprocessed.
            let first = if self.shards.is_unversioned() {
                start
            } else {
                lost[0].receipt
            };
            self.ledger
                .defer_gap_to_survey(last.receipt + 1, Some((first, Reason::OtherIds)));
        } else {
            let (row, has_lost) = (self.ledger.row(), !lost.is_empty());
            let is_explained = (self.poll.peers.lock().await)
                .explains_gap(self.log, self.observation, row, foreign, &lost)
                .await;
            match is_explained {
                Ok(true) if has_lost => {
                    return Ok(GapCheck::Lost(LostMessages {
                        other_ids_until: self.other_ids_until().await?,
                        messages: lost,
                        end: excerpt.end,
                        seen,
                    }));
                }
                Ok(true) => self.ledger.on_gap_finished(excerpt.end, &seen),
                Ok(false) => self.ledger.defer_gap_to_survey(end, Some((start, Reason::Unversioned))),
                // Another shard that we need to ask is unavailable. Lost messages must be reprocessed before any new
                // delivery, so if we found some, return the error, which keeps new deliveries waiting. Otherwise, let
                // deliveries continue, and retry later.
                Err(failure) if has_lost => return Err(failure),
                Err(_) => return Ok(GapCheck::RetryLater),
            }
        }
        Ok(GapCheck::Advanced)
    }

    /// Returns two lists: this shard's messages that have no record, and the messages that route to other shards.
    async fn find_missing(
        &self,
        messages: Vec<Fetched<u64>>,
    ) -> Result<(Vec<Fetched<u64>>, Vec<RoutedMessage>), Failure> {
        let routed = self.shards.route_messages(self.shard, messages).into_iter();
        let (own, foreign) = routed.partition(|message| message.shard == self.shard.index);
        let mut missing = self.shards.look_up_records(own).await?.missing;
        if !missing.is_empty() {
            // A message whose record an operator deleted with `forget` is not lost, so do not reprocess it here. It
            // runs when the broker next delivers it.
            let forgotten = self.poll.forgotten().await?;
            missing.retain(|message| !forgotten.contains(&message.fetched.message.id));
        }
        Ok((missing.into_iter().map(|message| message.fetched).collect(), foreign))
    }

    /// Returns a reason, other than a lost commit, why the acked message `first` might have no record. If there is one,
    /// reprocessing the message might repeat its effects, so the caller only reports it.
    async fn other_explanation(&mut self, first: &Fetched<u64>) -> Result<Option<Reason>, Failure> {
        let (notes, since) = (self.poll.notes.clone(), records_needed_since(self.ledger.row()));
        Ok(
            if !notes::rules_out_purge(self.shard, notes, self.observation.now, since).await?
                || self.may_be_purged_duplicate(first).await?
            {
                Some(Reason::Purged)
            } else if self.may_be_from_other_log(first).await? {
                Some(Reason::UnknownLog)
            } else if self.ledger.is_shared_with_another_database() {
                Some(Reason::OtherDatabase)
            } else if self.other_partitions_show_id_change(first).await {
                Some(Reason::OtherIds)
            } else {
                self.was_moved_after(first.receipt).await?.then_some(Reason::Moved)
            },
        )
    }

    /// Returns the earliest time at which `fetched` can have been delivered. That is the later of two lower bounds:
    ///
    /// - The message's publish time, which a producer may have backdated.
    /// - The checkpoint's `complete_at`. Messages that the checkpoint has yet to pass were all delivered after it.
    fn earliest_delivery(&self, fetched: &Fetched<u64>) -> SystemTime {
        let complete_at = self.ledger.row().complete_at;
        fetched
            .message
            .published_at
            .map_or(complete_at, |time| time.max(complete_at))
    }

    /// Returns whether the message may have gone to a process that still used an earlier [id source](crate::IdSource).
    /// Its record would then be stored under an id that we do not look up.
    fn overlaps_id_change(&self, fetched: &Fetched<u64>) -> bool {
        let row = self.ledger.row();
        mixed_ids_until(self.observation, &row.subscription, self.poll.stored(&row.partition))
            .is_some_and(|end| self.earliest_delivery(fetched) < end)
    }

    /// Returns whether other partitions show that the [id source](crate::IdSource) has changed. If so, `first` may only
    /// look lost because its record is stored under the old id.
    ///
    /// We normally detect such a change by rereading the [anchor](Anchor). We turn to other partitions only if this
    /// checkpoint has no anchor.
    async fn other_partitions_show_id_change(&self, first: &Fetched<u64>) -> bool {
        let row = self.ledger.row();
        if row.anchor.is_some() {
            return false;
        }
        let partitions = || self.poll.stored_by_partition();
        let has_noticed_change = partitions()
            .filter_map(|stored| IdChange::latest(&row.subscription, stored))
            .any(|change| self.earliest_delivery(first) < change.noticed_at);
        if has_noticed_change {
            return true;
        }
        // The other partitions' consumers may not have noticed a change of message ids yet, so check for ourselves.
        // Reread each checkpoint's anchor, and see whether we derive a different id for it.
        let others: Vec<_> = partitions()
            .flatten()
            .filter(|other| other.subscription == row.subscription && other.partition != row.partition)
            .filter_map(|other| Some((&other.partition, other.anchor?)))
            .collect();
        let any_has_other_id = async {
            for (partition, anchor) in others {
                if has_other_id(self.log, partition, anchor).await == Some(true) {
                    return true;
                }
            }
            false
        };
        timeout(ID_CHECK_TIMEOUT, any_has_other_id).await == Ok(true)
    }

    /// Looks for a change of ids that the checkpoint does not show, as when a failover has rolled it back.
    async fn other_ids_until(&mut self) -> Result<u64, Failure> {
        let (row, inherited) = (self.ledger.row(), self.observation.progress.inherited_ack);
        let until = match (self.state.other_ids_until, inherited) {
            (Some(until), _) => until,
            _ if self.earlier_messages_lack_records().await? => u64::MAX,
            (_, Some((position, id))) if row.next <= position => {
                let message = self.log.message_at(&row.partition, position).await?;
                message.filter(|message| message.id != id).map_or(0, |_| position + 1)
            }
            _ => 0,
        };
        Ok(*self.state.other_ids_until.insert(until))
    }

    /// Returns whether messages that were finished just before the gap have no record, although no purge explains that.
    /// A restore keeps their records, so the ids of some message types must have changed, which the anchor can miss.
    async fn earlier_messages_lack_records(&self) -> Result<bool, Failure> {
        let row = self.ledger.row();
        let Some(finished) = row.next.checked_sub(1).and_then(|last| row.finished.around(last)) else {
            return Ok(false);
        };
        let start = finished.start.max(row.next.saturating_sub(ID_CHECK_POSITIONS));
        // A corrupt message before the gap must not block the repair.
        let Ok(mut excerpt) = self.log.read(&row.partition, start..row.next).await else {
            return Ok(false);
        };
        if self.poll.notes.canary_died_at.is_some() {
            let kept_since = self.poll.kept_since().await?;
            (excerpt.messages).retain(|fetched| kept_since.is_some() && kept_since < fetched.message.published_at);
        }
        Ok(!self.find_missing(excerpt.messages).await?.0.is_empty())
    }

    /// Returns whether `first`, an acked message without a record, may only look lost because of a replay and a purge:
    ///
    /// 1. The message was processed long ago.
    /// 2. After a rewind, it was delivered again. Its old record still existed, so it was acked as a duplicate.
    /// 3. A purge then deleted that old record.
    ///
    /// The ack is recent and the record is missing, just as after a restore, but reprocessing would repeat the effects.
    async fn may_be_purged_duplicate(&self, first: &Fetched<u64>) -> Result<bool, Failure> {
        if self.ledger.row().evidence.replayed_until <= first.receipt {
            return Ok(false);
        }
        let times = first.message.published_at.zip(self.poll.kept_since().await?);
        Ok(times.is_none_or(|(published, kept)| published < kept))
    }

    /// Returns whether `first`, an acked message without a record, may only look lost because the topic or stream was
    /// replaced.
    ///
    /// We normally rule out a purge because the checkpoint's timestamps show that the message was processed recently.
    /// If the log was replaced, those timestamps describe a different log. The message may then have been processed
    /// long ago, and its record purged.
    async fn may_be_from_other_log(&self, first: &Fetched<u64>) -> Result<bool, Failure> {
        let row = self.ledger.row();
        // When we find that the log was replaced, we restart the checkpoint, and list the positions that were already
        // acked in the new log as `unexplained`. We do not know when those messages were processed. We normally do not
        // scan them here, but a consumer that has not noticed the new log can move the checkpoint back to them.
        let is_unexplained =
            (row.evidence.unexplained.iter()).any(|unexplained| unexplained.positions.contains(&first.receipt));
        let stored = self.poll.stored(&row.partition);
        let archives = stored.iter().filter(|other| is_archive_of(&row.subscription, other));
        let changed_at = archives.map(|archive| archive.written_at).max();
        // Suppose that we saw log A replaced by log B at noon (`changed_at`). A message that was published before noon
        // then suggests that A has come back, even if we no longer have A's checkpoint.
        //
        // If the broker has no publish times, use `complete_at`, the earliest time at which the message can have been
        // delivered. This also catches the rollback of a change in how message ids are derived. Without publish times,
        // we cannot tell that rollback from A coming back.
        let time = first.message.published_at.unwrap_or(row.complete_at);
        let has_returned = changed_at.is_some_and(|changed| time < changed);
        Ok(match first.message.published_at {
            // The log still has the checkpoint's anchor, and nothing else suggests a different log.
            _ if row.anchor.is_some() && !is_unexplained && !has_returned => false,
            // In any log, a record is newer than its message. If nothing has been purged since the message was
            // published, a purge cannot explain the missing record.
            Some(time) => self.poll.kept_since().await?.is_none_or(|kept| time < kept),
            None => changed_at.is_some(),
        })
    }

    /// Returns whether an offset reset skipped messages from position `first` on, in which case they are not lost. This
    /// detects a reset that happened while no consumer with checkpoints was running.
    ///
    /// Suppose that the subscription has moved past 100 such messages, but the broker has made only 30 deliveries in
    /// total. The rest were never delivered, so someone must have skipped them.
    ///
    /// A count of 100 or more proves nothing, because it includes redeliveries.
    async fn was_moved_after(&mut self, first: u64) -> Result<bool, Failure> {
        let (partition, end) = (&self.ledger.row().partition, self.observation.progress.delivered_until);
        let Some(mut deliveries) = self
            .observation
            .progress
            .deliveries
            .filter(|_| !self.state.has_enough_deliveries)
        else {
            return Ok(false);
        };
        let mut from = first;
        // Find out whether `from..end` has more messages than the broker has made deliveries. Positions can be empty or
        // filtered out, so we have to read the log and count the messages.
        while end.saturating_sub(from) > deliveries {
            let excerpt = self.log.read(partition, from..end).await?;
            let Some(remaining) = deliveries.checked_sub(excerpt.messages.len() as u64) else {
                return Ok(true);
            };
            from = excerpt.end;
            deliveries = remaining;
        }
        self.state.has_enough_deliveries = true;
        Ok(false)
    }
}
