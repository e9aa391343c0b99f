//! [`ObservationWindow`]: what this process has learned about one partition since the last interruption.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::for_consumers::Numbers;
use inbox_core::operators::{Anchor, Ranges};
use tokio::time::Instant;

use super::anchors::thin_anchors;
use super::observation::{PartitionKind, PartitionObservation};
use crate::engine::acks::outcomes::DeliveryOutcome;

/// We assume that a running consumer reports its acks in the checkpoint within this time. This is how long we wait for
/// news from the other processes that share a partition.
pub(crate) const LIVENESS_INTERVAL: Duration = Duration::from_secs(3);

/// How many snapshots of the broker's progress we keep, at most one per poll.
///
/// On a shared partition, we compare snapshots from before a delivery and after its ack to prove that the message was
/// processed in this database. If a handler is so slow that the earlier snapshot is gone, the
/// [survey](crate::checkpoints::scan::Survey) looks up the message's record instead.
const MAX_SAMPLES: usize = 32;

/// The shortest time in which we assume that a broker can crash and restart. A crash can lose the newest messages of
/// the log, so we treat any pause in deliveries of at least this length as a possible truncation.
pub(crate) const MIN_BROKER_DOWNTIME: Duration = Duration::from_millis(500);

/// An uninterrupted series of polls of one partition, called a *window*, during which the subscription and the log
/// stayed the same and the database lost no commits. A rebalance, rewind, restore or failover ends the window.
#[derive(Debug)]
pub(crate) struct ObservationWindow {
    tenure: String,
    timeline: String,
    generation: String,
    exclusive_from: u64,
    next: u64,
    /// Messages at or above this position first reached a worker after the window started.
    pub(super) start_position: u64,
    /// The position from which messages need no check for lost commits. Ever since those messages were delivered, some
    /// consumer has been polling the database, and has seen no restore or failover.
    ///
    /// For example, we start at position 300, so the value is 300. If another running process has been polling since
    /// position 100, we adopt 100, and need not check 100..300.
    pub(crate) watched_from: u64,
    /// A pair such as `(500, 12:00)`, which means that no message from position 500 on had reached a worker by 12:00.
    ///
    /// Once the checkpoint has advanced to 500, we set its `complete_at` to 12:00. Purges count the retention back from
    /// `complete_at`, so they keep the records of all messages from 500 on.
    pub(super) pending_complete_at: (u64, SystemTime),
    /// When the window started, by the store's clock.
    pub(super) started_at: SystemTime,
    /// Whether the checkpoint was [released](Checkpoint::is_released) when the window started. If so, records that it
    /// needs may be gone.
    pub(crate) was_released: bool,
    baseline: ProgressSample,
    /// The broker's progress at recent polls, oldest first. A poll that shows no change adds no sample.
    samples: VecDeque<ProgressSample>,
    /// The positions at or above the checkpoint's `next` that this process has acked.
    pub(super) acked: Ranges,
    pub(super) unwritten: UnwrittenEvidence,
}

/// The broker's progress in one partition at one poll.
#[derive(Debug, Clone, Copy, PartialEq)]
struct ProgressSample {
    polled_at: Instant,
    floor: u64,
    delivered_until: u64,
    kind: PartitionKind,
    broker_timeouts: u64,
}

impl ProgressSample {
    const fn of(observation: &PartitionObservation<'_>) -> Self {
        Self {
            polled_at: observation.polled_at,
            floor: observation.progress.floor,
            delivered_until: observation.progress.delivered_until,
            kind: observation.kind,
            broker_timeouts: observation.broker_timeouts,
        }
    }

    /// Returns whether two samples are equal apart from when they were taken.
    fn has_same_progress(&self, other: &Self) -> bool {
        let polled_at = other.polled_at;
        Self { polled_at, ..*self } == *other
    }

    /// Returns the [delivery numbers](PartitionKind::Shared) that the broker used between an `earlier` sample and this
    /// one, or `None` if it does not number deliveries.
    fn numbers_since(&self, earlier: &Self) -> Option<Range<u64>> {
        Some(earlier.kind.last_number()? + 1..self.kind.last_number()? + 1)
    }
}

/// What this process has learned from its acks and nacks since it last wrote the checkpoint.
#[derive(Debug, Default)]
pub(super) struct UnwrittenEvidence {
    pub(super) numbers: Numbers,
    pub(super) anchors: Vec<Anchor>,
    /// Received messages that we must find in the log again, to rule out a truncation.
    ///
    /// Suppose that we receive 1 to 5, then nothing for a while, and then 6 to 9. The broker may have crashed during
    /// the pause and lost its newest messages. We therefore check the highest message of each burst, here 5 and 9.
    anchors_to_check: Vec<Anchor>,
}

impl ObservationWindow {
    pub(super) fn new(observation: &PartitionObservation<'_>, row: &Checkpoint) -> Self {
        Self {
            tenure: observation.progress.tenure.clone(),
            timeline: observation.timeline.into(),
            generation: row.generation.clone(),
            exclusive_from: observation.exclusive_from(),
            next: row.next,
            start_position: observation.dispatched_until(),
            watched_from: observation.dispatched_until(),
            pending_complete_at: (observation.dispatched_until(), observation.now),
            started_at: observation.now,
            was_released: row.is_released,
            baseline: ProgressSample::of(observation),
            samples: [ProgressSample::of(observation)].into(),
            acked: Ranges::default(),
            unwritten: UnwrittenEvidence::default(),
        }
    }

    /// Returns whether the window continues, given a new poll and the stored checkpoint. Returns `false` after any of
    /// these events:
    ///
    /// - A rebalance, a rewind or a change of the subscription's filter.
    /// - A database restore or failover.
    /// - Another process changed the checkpoint's [generation](Checkpoint::generation).
    /// - The checkpoint was [released](Checkpoint::is_released).
    pub(crate) fn is_continued_by(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let is_same_subscription = self.tenure == observation.progress.tenure
            && self.exclusive_from <= observation.exclusive_from()
            && row.next <= observation.dispatched_until()
            && self
                .samples
                .iter()
                .all(|sample| sample.kind.last_number() <= observation.kind.last_number())
            && row.filter == observation.progress.filter;
        let is_same_database =
            self.timeline == observation.timeline && self.generation == row.generation && self.next <= row.next;
        is_same_subscription && is_same_database && !row.is_released
    }

    pub(crate) fn has_timeline_changed(&self, observation: &PartitionObservation<'_>) -> bool {
        self.timeline != observation.timeline
    }

    /// Returns whether this process may have made commits that the stored checkpoint (`row`) does not account for yet.
    /// Returns `false` if a later owner of the partition has written the checkpoint in the meantime.
    ///
    /// After a failover, such commits are one reason to write the checkpoint before giving up the partition.
    pub(crate) fn has_commits_after(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        self.next < observation.admitted_until && (self.tenure == row.tenure || row.written_at <= self.started_at)
    }

    /// Returns whether two processes both believe that they own the partition: our broker client says that we do, but
    /// another owner has written the checkpoint since we started. One of the two has not yet noticed a rebalance, and
    /// we cannot tell which.
    pub(crate) fn is_taken_over(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let is_later = self.timeline == observation.timeline && self.started_at < row.written_at;
        is_later
            && !self.is_shared(observation)
            && self.tenure == observation.progress.tenure
            && self.tenure != row.tenure
    }

    /// Records a new poll, along with this process's acks and nacks from before that poll. The caller must first check
    /// with [`is_continued_by`](Self::is_continued_by) that the poll belongs to this window.
    pub(crate) fn observe(
        &mut self,
        observation: &PartitionObservation<'_>,
        row: &Checkpoint,
        mut outcomes: Vec<DeliveryOutcome>,
    ) {
        self.exclusive_from = observation.exclusive_from();
        self.next = row.next;
        if let Some(position) = row.evidence.watched_from {
            // Each process stores the position from which it has seen no restore or failover. Adopt that position if it
            // is lower than ours. We cleared the field when we started watching, so whoever wrote it was still running
            // at that point. No failover can have slipped in between that process's polls and ours.
            self.watched_from = self.watched_from.min(position);
        }
        let sample = ProgressSample::of(observation);
        if self.samples.back().is_none_or(|last| !sample.has_same_progress(last)) {
            self.samples.drain(..self.samples.len().saturating_sub(MAX_SAMPLES - 1));
            self.samples.push_back(sample);
        }

        // Ignore two kinds of deliveries:
        // - Those from before the window started. A failover may have lost their commits, or the log may have been
        //   replaced since.
        // - Those beyond what the broker now says it has delivered. They may come from a log that no longer exists.
        let is_new = |outcome: &DeliveryOutcome| {
            self.start_position <= outcome.anchor.position || self.baseline.kind.last_number() < outcome.number
        };
        let is_known = |outcome: &DeliveryOutcome| {
            outcome.anchor.position < sample.delivered_until && outcome.number <= sample.kind.last_number()
        };
        outcomes.retain(|outcome| is_new(outcome) && is_known(outcome));
        outcomes.sort_by_key(|outcome| (outcome.number, outcome.arrived_at));
        self.unwritten.add_anchors(&outcomes);
        outcomes.retain(|outcome| self.baseline.polled_at < outcome.arrived_at);
        let numbers = outcomes.iter().filter_map(|outcome| outcome.number);
        self.unwritten.numbers.extend(numbers);
        self.acked.extend(acked_positions(&outcomes, !row.filter.is_empty()));
        self.acked.remove(Some(0..row.next));
    }

    /// Records that the checkpoint `row` was stored, and drops the buffered delivery data that went into it.
    pub(crate) fn on_written(&mut self, row: &Checkpoint) {
        self.next = row.next;
        self.generation.clone_from(&row.generation);
        self.unwritten = UnwrittenEvidence::default();
    }

    /// Returns whether other clients also receive this partition's messages, as on JetStream.
    ///
    /// If so, we must check for log truncations ourselves. Such a broker can lose its newest messages in a crash and
    /// carry on delivering without telling its clients.
    pub(crate) fn is_shared(&self, observation: &PartitionObservation<'_>) -> bool {
        match observation.kind {
            PartitionKind::Shared { .. } => true,
            PartitionKind::Owned => self.start_position < observation.other_clients_until(),
        }
    }

    /// Returns a few recently received messages that the caller must find in the log again before it marks our acks as
    /// finished. If one is gone, the log may have been truncated. New messages could then reuse the positions that we
    /// acked, and we would wrongly skip them.
    pub(crate) fn anchors_to_check(&self) -> &[Anchor] {
        &self.unwritten.anchors_to_check
    }

    /// Returns the position after the last message that this process has seen since it last wrote the checkpoint, or
    /// zero if it has seen none. If the [floor](crate::broker::LogProgress::floor) is higher, the caller may have to
    /// read an [anchor](Anchor) from the log, because this process did not see the last acked message.
    pub(crate) fn seen_until(&self) -> u64 {
        self.unwritten.anchors.last().map_or(0, |last| last.position + 1)
    }

    /// Returns the position at which the [survey](crate::checkpoints::scan::Survey) should stop for now.
    ///
    /// If several processes share the partition, the survey leaves out the last few seconds of acks. The other
    /// processes are probably about to report those acks in the checkpoint, which makes the lookups unnecessary.
    pub(crate) fn survey_limit(&self, observation: &PartitionObservation<'_>) -> u64 {
        if observation.kind == PartitionKind::Owned {
            return observation.progress.floor;
        }
        let settled = self
            .samples
            .iter()
            .rfind(|sample| sample.polled_at + LIVENESS_INTERVAL <= observation.polled_at);
        settled.unwrap_or(&self.baseline).floor
    }

    /// Returns the positions whose acks can only have come from this process: those below the
    /// [floor](crate::broker::LogProgress::floor) that first reached a worker during this window, and that the broker
    /// has given to no other client.
    pub(super) fn own_acks(&self, observation: &PartitionObservation<'_>) -> Range<u64> {
        self.start_position.max(observation.other_clients_until())..observation.progress.floor
    }

    /// Returns a range of acked positions that provably were not delivered to a consumer that uses another database.
    ///
    /// The [survey](crate::checkpoints::scan::Survey) rereads such positions after a possible truncation. If it then
    /// finds no record, we report a purge or a reused position instead of blaming another database.
    pub(crate) fn exclusive_positions(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> Range<u64> {
        let Some(first_number) = self.baseline.kind.last_number() else {
            return self.own_acks(observation);
        };
        let mut numbers = row.evidence.numbers.clone();
        numbers.merge(&self.unwritten.numbers);
        let start = if numbers.contains_all(1..first_number + 1) {
            0
        } else {
            self.baseline.delivered_until
        };
        let is_complete = |sample: &&ProgressSample| {
            sample
                .numbers_since(&self.baseline)
                .is_some_and(|all| numbers.contains_all(all))
        };
        start..self.samples.iter().rfind(is_complete).unwrap_or(&self.baseline).floor
    }

    /// Returns the acked positions that we can mark as finished without looking up their records, because no consumer
    /// of another database can have received them.
    ///
    /// `numbers` holds the [delivery numbers](PartitionKind::Shared) that this database's consumers received. Suppose
    /// that the broker made deliveries 11 to 20 between two polls, for positions 100 to 109. If `numbers` has all ten,
    /// and nothing suggests a skipped position or a broker crash, the result includes those positions as the
    /// [floor](crate::broker::LogProgress::floor) passes them. If 15 is missing, another database may have processed
    /// one of the ten messages, so the result includes none of them.
    pub(super) fn acks_proven_by(&self, numbers: &Numbers, has_filter: bool) -> Ranges {
        let mut acks = Ranges::default();
        let mut samples = self.samples.iter();
        let Some(mut earlier) = samples.next() else { return acks };
        let mut start = earlier.delivered_until;
        for later in samples {
            let range = later.numbers_since(earlier);
            let has_all_numbers = range.clone().is_some_and(|range| numbers.contains_all(range));
            let delivered = range.map_or(0, |range| range.end - range.start);
            let has_jumped = !has_filter && earlier.delivered_until + delivered < later.delivered_until;
            // Count the acks between two polls as ours only if:
            // - Our consumers received every delivery in that time.
            // - The broker skipped no position. With a filter, skipping is normal, so we cannot check this.
            // - No request to the broker failed or was slow, which could hide a crash. A crash can truncate the log,
            //   and new messages that we never received could then occupy positions that we count as acked.
            if has_all_numbers && !has_jumped && earlier.broker_timeouts == later.broker_timeouts {
                acks.add(start..later.floor);
            } else {
                start = later.delivered_until;
            }
            earlier = later;
        }
        acks
    }
}

impl UnwrittenEvidence {
    fn add_anchors(&mut self, outcomes: &[DeliveryOutcome]) {
        let runs = outcomes.chunk_by(|a, b| b.arrived_at < a.arrived_at + MIN_BROKER_DOWNTIME);
        let highest = runs.filter_map(|run| {
            run.iter()
                .map(|outcome| outcome.anchor)
                .max_by_key(|anchor| anchor.position)
        });
        self.anchors_to_check.extend(highest);
        self.anchors.extend(outcomes.iter().map(|outcome| outcome.anchor));
        thin_anchors(&mut self.anchors);
    }
}

/// Merges this process's acks into ranges of positions.
///
/// With a subscription filter, a range also includes the positions that the filter excluded. For example, if the
/// broker's 7th delivery is position 10 and its 8th is position 15, the filter must have excluded 11 to 14. We conclude
/// that only if neither is a redelivery, and the broker had no time to crash and restart between the two.
fn acked_positions(outcomes: &[DeliveryOutcome], has_filter: bool) -> Vec<Range<u64>> {
    let is_contiguous = |a: &DeliveryOutcome, b: &DeliveryOutcome| {
        let are_consecutive =
            a.is_first_delivery && b.is_first_delivery && a.number.is_some_and(|a| Some(a + 1) == b.number);
        let (a_pos, b_pos) = (a.anchor.position, b.anchor.position);
        a.is_acked
            && b.is_acked
            && (a_pos + 1 == b_pos
                || (has_filter
                    && are_consecutive
                    && a_pos < b_pos
                    && b.arrived_at < a.arrived_at + MIN_BROKER_DOWNTIME))
    };
    let runs = outcomes.chunk_by(is_contiguous).filter(|run| run[0].is_acked);
    runs.map(|run| run[0].anchor.position..run[run.len() - 1].anchor.position + 1)
        .collect()
}
