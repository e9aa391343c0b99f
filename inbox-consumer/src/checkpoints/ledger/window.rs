//! [`ObservationWindow`]: what this process has learned about one partition while polling it without interruption.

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

/// Every running consumer writes what it has acked to the checkpoint within this time, as positions or as the broker's
/// delivery sequence numbers.
pub(crate) const LIVENESS_INTERVAL: Duration = Duration::from_secs(3);

/// How many snapshots of the broker's progress we keep, at most one per poll. Proving that an ack was ours needs a
/// snapshot from before the delivery. If a handler outlasts them all, a background scan looks up the message's record
/// instead.
const MAX_SAMPLES: usize = 32;

/// We assume that a broker that crashes and loses the tail of its log delivers nothing for at least this long. After
/// any such pause in deliveries, the log may therefore have been truncated.
pub(crate) const MIN_BROKER_DOWNTIME: Duration = Duration::from_millis(500);

/// An uninterrupted series of polls of one partition, during which the subscription and the log stayed the same and the
/// database lost no commits. A rebalance, rewind, restore or failover ends the window.
#[derive(Debug)]
pub(crate) struct ObservationWindow {
    tenure: String,
    timeline: String,
    generation: String,
    exclusive_from: u64,
    next: u64,
    /// Messages at or above this position first reached a worker after this process began watching the partition.
    pub(super) start_position: u64,
    /// The database has lost no commit of a message at or above this position. This process, or others that overlapped
    /// with it, polled the database throughout those deliveries and saw no restore or failover.
    pub(super) watched_from: u64,
    /// The next candidate for the checkpoint's `complete_at`, the time from which purges measure the retention. No
    /// message at or above the position had reached a worker before the time, so we can store the time once the
    /// checkpoint's `next` reaches the position.
    pub(super) pending_complete_at: (u64, SystemTime),
    /// When this uninterrupted series of polls started, by the store's clock.
    pub(super) started_at: SystemTime,
    /// Whether purges had stopped waiting for the checkpoint when we began watching the partition.
    pub(super) was_released: bool,
    baseline: ProgressSample,
    /// The broker's progress at recent polls, oldest first. A poll that shows no change adds no sample.
    samples: VecDeque<ProgressSample>,
    /// The positions at or above the checkpoint's `next` that this process has acked.
    pub(super) acked: Ranges,
    pub(super) unwritten: UnwrittenEvidence,
}

/// The broker's progress in one partition at one poll.
#[derive(Debug, Clone, Copy)]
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
        let state = |sample: &Self| {
            (
                sample.floor,
                sample.delivered_until,
                sample.kind,
                sample.broker_timeouts,
            )
        };
        state(self) == state(other)
    }

    /// Returns the sequence numbers of the deliveries that the broker made between an `earlier` sample and this one, or
    /// `None` if it does not number deliveries.
    const fn numbers_since(&self, earlier: &Self) -> Option<Range<u64>> {
        match (earlier.kind, self.kind) {
            (PartitionKind::Shared { last_number: first }, PartitionKind::Shared { last_number: last }) => {
                Some(first + 1..last + 1)
            }
            _ => None,
        }
    }
}

/// What this process has learned from its acks and nacks since it last wrote the checkpoint.
#[derive(Debug, Default)]
pub(super) struct UnwrittenEvidence {
    pub(super) numbers: Numbers,
    pub(super) anchors: Vec<Anchor>,
    /// Messages to look up in the log, to detect a truncation: the highest that we received before each pause in
    /// deliveries, and the highest since the last pause. A pause may have been a broker crash. If the crash lost the
    /// tail of the log, the message before the pause is gone.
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

    /// Returns whether what we learned from earlier polls still holds, given a new poll and the stored checkpoint. It
    /// does not after a rebalance, rewind, filter change, restore or failover. Nor does it if purges have stopped
    /// waiting for the checkpoint, or another process has changed its `generation` to make us start over.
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

    /// Returns whether this process may have committed messages since it last wrote the checkpoint, and no later owner
    /// of the partition has written `row`.
    pub(crate) fn has_commits_after(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        self.next < observation.admitted_until && (self.tenure == row.tenure || row.written_at <= self.started_at)
    }

    /// Returns whether another owner of the partition has written the checkpoint since we began watching it, although
    /// our broker client still says that the partition is ours. One of us has lost the partition in a rebalance, but we
    /// cannot tell which.
    pub(crate) fn is_taken_over(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let is_later = self.timeline == observation.timeline && self.started_at < row.written_at;
        is_later
            && !self.is_shared(observation)
            && self.tenure == observation.progress.tenure
            && self.tenure != row.tenure
    }

    /// Records a new poll, along with this process's acks and nacks from before that poll. The caller must first check
    /// with [`is_continued_by`](Self::is_continued_by) that no rebalance, rewind, restore or failover came in between.
    pub(crate) fn observe(
        &mut self,
        observation: &PartitionObservation<'_>,
        row: &Checkpoint,
        mut outcomes: Vec<DeliveryOutcome>,
    ) {
        self.exclusive_from = observation.exclusive_from();
        self.next = row.next;
        if let Some(position) = row.evidence.watched_from {
            // If another process has watched the database for lost commits from an earlier position, rely on that. We
            // reset the stored value when we began watching, so its writer overlapped with us and no failover can have
            // gone unseen in between.
            self.watched_from = self.watched_from.min(position);
        }
        let sample = ProgressSample::of(observation);
        if self.samples.back().is_none_or(|last| !sample.has_same_progress(last)) {
            self.samples.drain(..self.samples.len().saturating_sub(MAX_SAMPLES - 1));
            self.samples.push_back(sample);
        }

        // Ignore deliveries from before we began watching the partition, and those beyond what the broker says it has
        // delivered. They may come from a log that has since been replaced, or their commits may have been lost in a
        // failover.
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

    /// Returns whether other clients also receive this partition's messages. The server then tracks the subscription's
    /// position, and carries on from it even after losing the tail of its log. We cannot count on the broker to signal
    /// a truncation in that case.
    pub(crate) fn is_shared(&self, observation: &PartitionObservation<'_>) -> bool {
        match observation.kind {
            PartitionKind::Shared { .. } => true,
            PartitionKind::Owned => self.start_position < observation.other_clients_until(),
        }
    }

    /// Returns recently received messages that must still be in the log before this process's acks can mark positions
    /// as finished. A missing one may mean that the log was truncated.
    pub(crate) fn anchors_to_check(&self) -> &[Anchor] {
        &self.unwritten.anchors_to_check
    }

    /// Returns the position after the last message that this process has seen since it last wrote the checkpoint.
    pub(crate) fn seen_until(&self) -> u64 {
        self.unwritten.anchors.last().map_or(0, |last| last.position + 1)
    }

    /// Returns the position from which the database has lost no commit. Running consumers have polled it without
    /// interruption since then, and seen no restore or failover.
    pub(crate) const fn watched_from(&self) -> u64 {
        self.watched_from
    }

    pub(crate) const fn was_released(&self) -> bool {
        self.was_released
    }

    /// Returns where the survey, the background scan that looks up the records of acked messages, should stop for now.
    /// When processes share the partition, it stays behind the most recent acks. The other processes may be about to
    /// write proof that they made those acks, which saves reading the log.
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

    /// Returns the positions whose acks can only have come from this process.
    pub(super) fn own_acks(&self, observation: &PartitionObservation<'_>) -> Range<u64> {
        self.start_position.max(observation.other_clients_until())..observation.progress.floor
    }

    /// Returns a range of acked positions that provably were not delivered to a consumer that uses another database.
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

    /// Returns the positions that only this database's consumers can have acked. `numbers` holds the broker's sequence
    /// numbers of the deliveries that those consumers received. If none is missing between two polls, nobody else
    /// received a message in that interval.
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
            // Trust the interval between two polls only if:
            // - Our consumers received all of its deliveries.
            // - The broker skipped no position. We can check this only without a filter.
            // - No progress request timed out. The server could have crashed meanwhile, lost messages that the filter
            //   had excluded, and moved past different ones at the same positions.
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
/// With a subscription filter, a range also spans positions that the filter must have excluded. Those lie between two
/// first deliveries that have consecutive sequence numbers and arrived too close together for a broker restart.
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
