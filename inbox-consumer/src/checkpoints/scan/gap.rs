//! Checks a *gap*: positions beyond the checkpoint that the broker considers acked, and whose commits the database may
//! have lost.
//!
//! After a crash, every message in the gap has a record. After a restore or a failover, some have none. We rerun those
//! only if nothing else, such as a purge or a moved subscription, can explain the missing records.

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

/// How long we keep retrying a failed read before giving up on a gap that predates a move of the subscription. A broker
/// that has just restarted becomes readable within this time.
const UNREADABLE_LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits how long an unreadable partition can delay the repair of another partition.
const ID_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// State that a gap scan keeps between steps, for the duration of one observation window.
#[derive(Default)]
pub(crate) struct GapScanState {
    /// Whether we have already confirmed that the broker's delivery count is high enough for the rest of the gap to
    /// have been delivered, rather than skipped by a reset.
    has_enough_deliveries: bool,
    /// When we started waiting for other processes to record their acks of messages that the broker has deleted.
    waiting_since: Option<Instant>,
    /// When reads of the log started failing.
    failing_since: Option<Instant>,
}

/// The result of [`GapScan::check_next`].
pub(crate) enum GapCheck {
    /// The checkpoint has advanced, and there is nothing to rerun in this step.
    Advanced,
    /// The scan cannot make progress until the next poll.
    RetryLater,
    Lost(LostMessages),
}

/// Acked messages whose commits the database has lost. Once they have been reprocessed, the gap is finished up to
/// `end`.
pub(crate) struct LostMessages {
    pub(crate) messages: Vec<Fetched<u64>>,
    pub(crate) end: u64,
    pub(crate) seen: Vec<Anchor>,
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
    /// Checks the first few hundred messages of a gap for records. Either advances the checkpoint past them, or returns
    /// the lost messages that must be reprocessed first.
    pub(crate) async fn check_next(mut self, Range { start, mut end }: Range<u64>) -> Result<GapCheck, Failure> {
        let row = self.ledger.row();
        // Messages below `reread_from` must not be rerun, for example because the subscription was moved. Never read
        // across that position, so that one rule applies to the whole batch.
        let was_moved = start < row.reread_from;
        if was_moved {
            end = end.min(row.reread_from);
        }
        // Stop before the first position that this database's consumers are known to have acked. Those positions need
        // no scan, and must not be reported if the broker has deleted their messages.
        let acked_from = row.evidence.acked.iter().next().map(|acked| acked.start);
        let unknown = start
            ..acked_from
                .filter(|from| start < *from)
                .map_or(end, |from| end.min(from));
        let excerpt = match self.log.read(&row.partition, unknown).await {
            Err(Failure::Log(_)) if self.window.was_released() => {
                self.ledger.defer_gap_to_survey(end, Some((start, Reason::Released)));
                return Ok(GapCheck::Advanced);
            }
            // Give up on this range if it stays unreadable. None of its messages would be rerun anyway, and the
            // operator may have moved the subscription precisely to get past a corrupt message.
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
            // Without a `shard_version`, a message that routes to another shard now may have belonged to this one when
            // it was lost, so include it in the report.
            let first_foreign = foreign.first().filter(|_| self.shards.is_unversioned());
            let first = first_foreign.map_or(first, |message| first.min(message.position()));
            self.ledger.defer_gap_to_survey(end, Some((first, reason)));
        } else if was_moved {
            // Do not mark the range as finished yet. The move may also have skipped other shards' messages, and only a
            // survey looks up their records.
            self.ledger.defer_gap_to_survey(excerpt.end, None);
        } else if let Some(last) = lost.iter().rfind(|fetched| self.overlaps_id_change(fetched)) {
            // Report the messages that may have records under other ids, but only up to the last such message. Later
            // ones can still be rerun.
            let first = if self.shards.is_unversioned() {
                start
            } else {
                lost[0].receipt
            };
            self.ledger
                .defer_gap_to_survey(last.receipt + 1, Some((first, Reason::OtherIds)));
        } else {
            let (row, has_lost) = (self.ledger.row(), !lost.is_empty());
            let peer_check = &self.poll.peer_check;
            match peer_check
                .explains_gap(self.log, self.observation, row, foreign, &lost)
                .await
            {
                Ok(true) if has_lost => {
                    return Ok(GapCheck::Lost(LostMessages {
                        messages: lost,
                        end: excerpt.end,
                        seen,
                    }));
                }
                Ok(true) => self.ledger.on_gap_finished(excerpt.end, &seen),
                Ok(false) => self.ledger.defer_gap_to_survey(end, Some((start, Reason::Unversioned))),
                // If another shard is unreachable, block new deliveries only when lost messages must run before them.
                Err(failure) if has_lost => return Err(failure),
                Err(_) => return Ok(GapCheck::RetryLater),
            }
        }
        Ok(GapCheck::Advanced)
    }

    /// Returns two lists: this shard's messages that should have a record but do not, and other shards' messages that
    /// the checkpoint does not list as finished.
    async fn find_missing(
        &self,
        mut messages: Vec<Fetched<u64>>,
    ) -> Result<(Vec<Fetched<u64>>, Vec<RoutedMessage>), Failure> {
        messages.retain(|fetched| !is_finished(self.ledger.row(), &*self.log.inner, fetched));
        let routed = self.shards.route_messages(self.shard, messages).into_iter();
        let (own, foreign) = routed.partition(|message| message.shard == self.shard.index);
        let mut missing = self.shards.look_up_records(own).await?.missing;
        if !missing.is_empty() {
            // An operator deleted a forgotten message's record on purpose. The message runs when the broker next
            // delivers it, not as part of a repair.
            let forgotten = self.poll.forgotten().await?;
            missing.retain(|message| !forgotten.contains(&message.fetched.message.id));
        }
        Ok((missing.into_iter().map(|message| message.fetched).collect(), foreign))
    }

    /// Returns a reason other than a lost commit that could explain why `first` has no record. If there is one,
    /// rerunning the message might repeat its effects, so we only report it.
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

    /// Returns the earliest time at which a message in the gap can have been delivered. Producers can backdate the
    /// publish time, so the checkpoint's `complete_at` is a lower bound too.
    fn earliest_delivery(&self, fetched: &Fetched<u64>) -> SystemTime {
        let complete_at = self.ledger.row().complete_at;
        fetched
            .message
            .published_at
            .map_or(complete_at, |time| time.max(complete_at))
    }

    /// Returns whether the message may have gone to a process that had not yet noticed a change of the id source.
    fn overlaps_id_change(&self, fetched: &Fetched<u64>) -> bool {
        let row = self.ledger.row();
        mixed_ids_until(self.observation, &row.subscription, self.poll.stored(&row.partition))
            .is_some_and(|end| self.earliest_delivery(fetched) < end)
    }

    /// Returns whether other partitions show that the id source has changed. Only needed if this partition's checkpoint
    /// has no anchor, and so no stored message id to compare with.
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
        // The other partitions may not have compared their anchors yet.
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

    /// Returns whether `first` may have been replayed and acked as a duplicate of an old record that a purge has since
    /// deleted. The message would then look lost although its effects exist.
    async fn may_be_purged_duplicate(&self, first: &Fetched<u64>) -> Result<bool, Failure> {
        if self.ledger.row().evidence.replayed_until <= first.receipt {
            return Ok(false);
        }
        let times = first.message.published_at.zip(self.poll.kept_since().await?);
        Ok(times.is_none_or(|(published, kept)| published < kept))
    }

    /// Returns whether `first` may belong to a different log than the checkpoint describes, and may be old enough for
    /// its record to have been purged.
    ///
    /// Unless an anchor ties the checkpoint to this log, its timestamps say nothing about when the message was
    /// processed. But a message published after the oldest record known to be kept cannot have been purged, whichever
    /// log it is in.
    async fn may_be_from_other_log(&self, first: &Fetched<u64>) -> Result<bool, Failure> {
        let row = self.ledger.row();
        // An anchor proves nothing about positions that were acked before the checkpoint restarted in this log. A group
        // member that had not noticed the log change can move `next` back to those positions.
        let is_unexplained =
            (row.evidence.unexplained.iter()).any(|unexplained| unexplained.positions.contains(&first.receipt));
        let stored = self.poll.stored(&row.partition);
        let archives = stored.iter().filter(|other| is_archive_of(&row.subscription, other));
        let changed_at = archives.map(|archive| archive.written_at).max();
        // A message published before the last log change suggests that an older log has come back, even if its archived
        // checkpoint is gone. Without publish times, a change of the id source looks like a log change, and its
        // rollback looks like a returning log. To catch that case, we compare the time at which the gap started
        // instead.
        let time = first.message.published_at.unwrap_or(row.complete_at);
        let has_returned = changed_at.is_some_and(|changed| time < changed);
        Ok(match first.message.published_at {
            _ if row.anchor.is_some() && !is_unexplained && !has_returned => false,
            Some(time) => self.poll.kept_since().await?.is_none_or(|kept| time < kept),
            None => changed_at.is_some(),
        })
    }

    /// Returns whether the broker has made fewer deliveries than there are messages from `first` on. If so, someone
    /// moved the subscription past them while no consumer with checkpoints was running, and they were skipped on
    /// purpose.
    ///
    /// A high enough count does not rule out a move, because redeliveries count too, so we log a warning in that case.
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
        // Positions can be empty or filtered out, so read the log to count the actual messages.
        while end.saturating_sub(from) > deliveries {
            let excerpt = self.log.read(partition, from..end).await?;
            let Some(remaining) = deliveries.checked_sub(excerpt.messages.len() as u64) else {
                return Ok(true);
            };
            from = excerpt.end;
            deliveries = remaining;
        }
        self.state.has_enough_deliveries = true;
        tracing::warn!(
            group = %self.shard.store.group(), partition, position = first,
            "acknowledged messages have no record, and nothing shows that the subscription was moved, so they count as lost. \
             After a restore or a failover, that is right. Only if you have moved it past them on purpose, \
             run `inbox checkpoints reset` for this group to leave the rest out"
        );
        Ok(false)
    }
}
