//! [`ObservationWindow`]: what this process has seen of one partition without a break.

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

/// Each running consumer writes what it knows within this time.
pub(crate) const LIVENESS_INTERVAL: Duration = Duration::from_secs(3);

/// So many looks are remembered. The acks of a slower handler are left to a survey.
const MAX_SAMPLES: usize = 32;

/// A server that loses the end of its log delivers nothing for at least this long.
pub(crate) const MIN_BROKER_DOWNTIME: Duration = Duration::from_millis(500);

/// An unbroken series of looks: at the same subscription, the same log, and a database that has lost nothing.
#[derive(Debug)]
pub(crate) struct ObservationWindow {
    tenure: String,
    timeline: String,
    generation: String,
    exclusive_from: u64,
    next: u64,
    /// The messages from here on were delivered during this series.
    pub(super) start_position: u64,
    /// The same for this series and those of other processes that overlap it. So the database has lost none of them.
    pub(super) watched_from: u64,
    /// Nothing from this position on was delivered before this time.
    pub(super) pending_complete_at: (u64, SystemTime),
    /// By the store's clock.
    pub(super) started_at: SystemTime,
    /// Whether the checkpoint was released when this series began.
    pub(super) was_released: bool,
    baseline: ProgressSample,
    /// The last looks that differ, oldest first.
    samples: VecDeque<ProgressSample>,
    /// The positions that this process has acknowledged, from the checkpoint's next one on.
    pub(super) acked: Ranges,
    pub(super) unwritten: UnwrittenEvidence,
}

/// What the broker has said at one moment.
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

    /// Returns whether only their times differ.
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

    /// Returns the numbers of the deliveries between an earlier mark and this one.
    const fn numbers_since(&self, earlier: &Self) -> Option<Range<u64>> {
        match (earlier.kind, self.kind) {
            (PartitionKind::Shared { last_number: first }, PartitionKind::Shared { last_number: last }) => {
                Some(first + 1..last + 1)
            }
            _ => None,
        }
    }
}

/// What this process has seen of its deliveries since it last wrote the checkpoint.
#[derive(Debug, Default)]
pub(super) struct UnwrittenEvidence {
    pub(super) numbers: Numbers,
    pub(super) anchors: Vec<Anchor>,
    /// The highest before each pause. If the log was cut in that pause, it lacks this one.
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

    /// Returns whether a look and the stored checkpoint belong to this series.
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

    /// Returns whether this process may have committed since its last checkpoint, and no later owner has written `row`.
    pub(crate) fn has_commits_after(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        self.next < observation.admitted_until && (self.tenure == row.tenure || row.written_at <= self.started_at)
    }

    /// Returns whether another owner of the partition has begun since. Only one of the two still is its owner.
    pub(crate) fn is_taken_over(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let is_later = self.timeline == observation.timeline && self.started_at < row.written_at;
        is_later
            && !self.is_shared(observation)
            && self.tenure == observation.progress.tenure
            && self.tenure != row.tenure
    }

    /// Takes a look that [continues](Self::is_continued_by) this series, and the replies from before it.
    pub(crate) fn observe(
        &mut self,
        observation: &PartitionObservation<'_>,
        row: &Checkpoint,
        mut outcomes: Vec<DeliveryOutcome>,
    ) {
        self.exclusive_from = observation.exclusive_from();
        self.next = row.next;
        if let Some(position) = row.evidence.watched_from {
            // Another process has written that since this series began.
            self.watched_from = self.watched_from.min(position);
        }
        let sample = ProgressSample::of(observation);
        if self.samples.back().is_none_or(|last| !sample.has_same_progress(last)) {
            self.samples.drain(..self.samples.len().saturating_sub(MAX_SAMPLES - 1));
            self.samples.push_back(sample);
        }

        // Other deliveries may be from the log before this one, or their commits from the database before this one.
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

    /// Notes that the database has this checkpoint now, with all that this process has seen.
    pub(crate) fn on_written(&mut self, row: &Checkpoint) {
        self.next = row.next;
        self.generation.clone_from(&row.generation);
        self.unwritten = UnwrittenEvidence::default();
    }

    /// Returns whether other clients get deliveries too. Their server then keeps the subscription's position, and goes on from
    /// there after it has lost the end of its log. So the tenure says nothing about the log.
    pub(crate) fn is_shared(&self, observation: &PartitionObservation<'_>) -> bool {
        match observation.kind {
            PartitionKind::Shared { .. } => true,
            PartitionKind::Owned => self.start_position < observation.other_clients_until(),
        }
    }

    /// Returns the messages that the log must still have if this process's acks are to cover their positions.
    pub(crate) fn anchors_to_check(&self) -> &[Anchor] {
        &self.unwritten.anchors_to_check
    }

    /// Returns the position after the last message that this process has seen since it last wrote the checkpoint.
    pub(crate) fn seen_until(&self) -> u64 {
        self.unwritten.anchors.last().map_or(0, |last| last.position + 1)
    }

    /// Returns the position from which the database has lost no commit of a running consumer.
    pub(crate) const fn watched_from(&self) -> u64 {
        self.watched_from
    }

    pub(crate) const fn was_released(&self) -> bool {
        self.was_released
    }

    /// Returns the position from which the other processes may still vouch for the acks, so that a survey would be wasted.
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

    /// Returns positions below the floor that were provably not delivered to a consumer of another database.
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

    /// Returns the positions that have had no other deliveries than those with these numbers, and are acknowledged.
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
            // In a silence, the server may have lost messages that the filter had left out, and passed others in their place.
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

/// Between two first deliveries with consecutive numbers, the filter selects nothing.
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
