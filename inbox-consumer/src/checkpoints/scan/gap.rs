//! Checks a gap: positions that the broker counts as acknowledged, and that the database may have lost.
//!
//! After a crash, all their messages have records. After a restore or a failover, some have none. They run again only if
//! nothing else explains that.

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

/// A broker that has just started again can be read within this time.
const UNREADABLE_LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits how long an unreadable partition can delay the repair of another partition.
const ID_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// What the earlier steps of a track have found.
#[derive(Default)]
pub(crate) struct GapScanState {
    /// Whether there were enough deliveries for the rest of the gap.
    has_enough_deliveries: bool,
    /// Since when it waits for other processes to account for deleted messages.
    waiting_since: Option<Instant>,
    /// Since when the log cannot be read.
    failing_since: Option<Instant>,
}

/// The result of [`GapScan::check_next`].
pub(crate) enum GapCheck {
    /// The checkpoint has moved on.
    Advanced,
    /// Nothing can be done before the next round.
    RetryLater,
    Lost(LostMessages),
}

/// The database has lost these messages. Once they have run, the gap is finished up to `end`.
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
    /// Checks the first few hundred messages of a gap.
    pub(crate) async fn check_next(mut self, Range { start, mut end }: Range<u64>) -> Result<GapCheck, Failure> {
        let row = self.ledger.row();
        // Each excerpt is on one side of this position.
        let was_moved = start < row.reread_from;
        if was_moved {
            end = end.min(row.reread_from);
        }
        // Those are accounted for even if the broker has deleted them.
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
            // None of these would run again, and the move may have been the way past a damaged message.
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
            // Without a version, a message that belongs to another shard now may have been lost here.
            let first_foreign = foreign.first().filter(|_| self.shards.is_unversioned());
            let first = first_foreign.map_or(first, |message| first.min(message.position()));
            self.ledger.defer_gap_to_survey(end, Some((first, reason)));
        } else if was_moved {
            // Messages of other shards may be left out too, and only a survey looks at their records.
            self.ledger.defer_gap_to_survey(excerpt.end, None);
        } else if let Some(last) = lost.iter().rfind(|fetched| self.overlaps_id_change(fetched)) {
            // Later messages can still be repaired.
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
                // Newer messages have to wait only for lost ones.
                Err(failure) if has_lost => return Err(failure),
                Err(_) => return Ok(GapCheck::RetryLater),
            }
        }
        Ok(GapCheck::Advanced)
    }

    /// Returns the messages of this shard that should have a record but have none, and the unfinished ones of other shards.
    async fn find_missing(
        &self,
        mut messages: Vec<Fetched<u64>>,
    ) -> Result<(Vec<Fetched<u64>>, Vec<RoutedMessage>), Failure> {
        messages.retain(|fetched| !is_finished(self.ledger.row(), &*self.log.inner, fetched));
        let routed = self.shards.route_messages(self.shard, messages).into_iter();
        let (own, foreign) = routed.partition(|message| message.shard == self.shard.index);
        let mut missing = self.shards.look_up_records(own).await?.missing;
        if !missing.is_empty() {
            // A forgotten message waits for its next delivery.
            let forgotten = self.poll.forgotten().await?;
            missing.retain(|message| !forgotten.contains(&message.fetched.message.id));
        }
        Ok((missing.into_iter().map(|message| message.fetched).collect(), foreign))
    }

    /// Returns what other than a loss may explain that a message has no record.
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

    /// Returns the earliest time at which a message in the gap can have been delivered. Producers can backdate messages.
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

    /// A checkpoint without an anchor cannot show a change of the id source, so this checks the other partitions.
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

    /// A replayed message can have been a duplicate by a record that the next purge has deleted.
    async fn may_be_purged_duplicate(&self, first: &Fetched<u64>) -> Result<bool, Failure> {
        if self.ledger.row().evidence.replayed_until <= first.receipt {
            return Ok(false);
        }
        let times = first.message.published_at.zip(self.poll.kept_since().await?);
        Ok(times.is_none_or(|(published, kept)| published < kept))
    }

    /// Without an anchor, the checkpoint's times may say nothing about this log. But a message that is younger than the oldest
    /// record cannot have lost its own to a purge, whichever log it is in.
    async fn may_be_from_other_log(&self, first: &Fetched<u64>) -> Result<bool, Failure> {
        let row = self.ledger.row();
        // A member that has not noticed a change of the log can take the checkpoint back to before its first anchor.
        let is_unexplained =
            (row.evidence.unexplained.iter()).any(|unexplained| unexplained.positions.contains(&first.receipt));
        let stored = self.poll.stored(&row.partition);
        let archives = stored.iter().filter(|other| is_archive_of(&row.subscription, other));
        let changed_at = archives.map(|archive| archive.written_at).max();
        // A log that is older than its checkpoint has returned, whether or not the checkpoint from that time is still there.
        // Without times, a rollback of the source of ids looks the same, so the time of the gap counts instead.
        let time = first.message.published_at.unwrap_or(row.complete_at);
        let has_returned = changed_at.is_some_and(|changed| time < changed);
        Ok(match first.message.published_at {
            _ if row.anchor.is_some() && !is_unexplained && !has_returned => false,
            Some(time) => self.poll.kept_since().await?.is_none_or(|kept| time < kept),
            None => changed_at.is_some(),
        })
    }

    /// Returns whether the subscription has had too few deliveries for the messages from a position on. Then it was moved
    /// while no consumer with checkpoints was looking. If it has had enough, redeliveries may have made up the number.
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
        // Not every position has a message.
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
