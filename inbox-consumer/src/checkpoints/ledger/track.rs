//! [`Track`]: what this process has seen of one partition without a break.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::for_consumers::Numbers;
use inbox_core::operators::{Anchor, Ranges};
use tokio::time::Instant;

use super::anchors::thin;
use super::look::{Kind, Look};
use crate::engine::acks::sightings::Sighting;

/// Each running consumer writes what it knows within this time.
pub(crate) const LIVE: Duration = Duration::from_secs(3);

/// So many looks are remembered. The acks of a slower handler are left to a survey.
const MARKS: usize = 32;

/// A server that loses the end of its log delivers nothing for at least this long.
pub(crate) const PAUSE: Duration = Duration::from_millis(500);

/// An unbroken series of looks: at the same subscription, the same log, and a database that has lost nothing.
#[derive(Debug)]
pub(crate) struct Track {
    tenure: String,
    timeline: String,
    generation: String,
    frontier: u64,
    next: u64,
    /// The messages from here on were delivered during this series.
    pub(super) began_at: u64,
    /// The same for this series and those of other processes that overlap it. So the database has lost none of them.
    pub(super) watched_from: u64,
    /// Nothing from this position on was delivered before this time.
    pub(super) milestone: (u64, SystemTime),
    /// By the store's clock.
    pub(super) began: SystemTime,
    /// Whether the checkpoint was released when this series began.
    pub(super) was_released: bool,
    first: Mark,
    /// The last looks that differ, oldest first.
    marks: VecDeque<Mark>,
    /// The positions that this process has acknowledged, from the checkpoint's next one on.
    pub(super) acked: Ranges,
    pub(super) unwritten: Unwritten,
}

/// What the broker has said at one moment.
#[derive(Debug, Clone, Copy)]
struct Mark {
    at: Instant,
    floor: u64,
    delivered_until: u64,
    kind: Kind,
    silences: u64,
}

impl Mark {
    const fn of(look: &Look<'_>) -> Self {
        Self {
            at: look.ended_at,
            floor: look.progress.floor,
            delivered_until: look.progress.delivered_until,
            kind: look.kind,
            silences: look.silences,
        }
    }

    /// Returns whether only their times differ.
    fn repeats(&self, other: &Self) -> bool {
        let state = |one: &Self| (one.floor, one.delivered_until, one.kind, one.silences);
        state(self) == state(other)
    }

    /// Returns the numbers of the deliveries between an earlier mark and this one.
    const fn numbers_since(&self, earlier: &Self) -> Option<Range<u64>> {
        match (earlier.kind, self.kind) {
            (Kind::Shared { last_number: first }, Kind::Shared { last_number: last }) => Some(first + 1..last + 1),
            _ => None,
        }
    }
}

/// What this process has seen of its deliveries since it last wrote the checkpoint.
#[derive(Debug, Default)]
pub(super) struct Unwritten {
    pub(super) numbers: Numbers,
    pub(super) anchors: Vec<Anchor>,
    /// The highest before each pause. If the log was cut in that pause, it lacks this one.
    before_pauses: Vec<Anchor>,
}

impl Track {
    pub(super) fn new(look: &Look<'_>, row: &Checkpoint) -> Self {
        Self {
            tenure: look.progress.tenure.clone(),
            timeline: look.timeline.into(),
            generation: row.generation.clone(),
            frontier: look.frontier(),
            next: row.next,
            began_at: look.reach(),
            watched_from: look.reach(),
            milestone: (look.reach(), look.now),
            began: look.now,
            was_released: row.is_released,
            first: Mark::of(look),
            marks: [Mark::of(look)].into(),
            acked: Ranges::default(),
            unwritten: Unwritten::default(),
        }
    }

    /// Returns whether a look and the stored checkpoint belong to this series.
    pub(crate) fn continues(&self, look: &Look<'_>, row: &Checkpoint) -> bool {
        let is_same_subscription = self.tenure == look.progress.tenure
            && self.frontier <= look.frontier()
            && row.next <= look.reach()
            && self
                .marks
                .iter()
                .all(|mark| mark.kind.last_number() <= look.kind.last_number())
            && row.filter == look.progress.filter;
        let is_same_database =
            self.timeline == look.timeline && self.generation == row.generation && self.next <= row.next;
        is_same_subscription && is_same_database && !row.is_released
    }

    pub(crate) fn has_other_timeline(&self, look: &Look<'_>) -> bool {
        self.timeline != look.timeline
    }

    /// Returns whether this process may have committed since its last checkpoint, and no later owner has written `row`.
    pub(crate) fn has_commits_after(&self, look: &Look<'_>, row: &Checkpoint) -> bool {
        self.next < look.passed_until && (self.tenure == row.tenure || row.written_at <= self.began)
    }

    /// Returns whether another owner of the partition has begun since. Only one of the two still is its owner.
    pub(crate) fn is_displaced(&self, look: &Look<'_>, row: &Checkpoint) -> bool {
        let is_later = self.timeline == look.timeline && self.began < row.written_at;
        is_later && !self.is_shared(look) && self.tenure == look.progress.tenure && self.tenure != row.tenure
    }

    /// Takes a look that [continues](Self::continues) this series, and the replies from before it.
    pub(crate) fn observe(&mut self, look: &Look<'_>, row: &Checkpoint, mut sightings: Vec<Sighting>) {
        self.frontier = look.frontier();
        self.next = row.next;
        if let Some(position) = row.evidence.watched_from {
            // Another process has written that since this series began.
            self.watched_from = self.watched_from.min(position);
        }
        let mark = Mark::of(look);
        if self.marks.back().is_none_or(|last| !mark.repeats(last)) {
            self.marks.drain(..self.marks.len().saturating_sub(MARKS - 1));
            self.marks.push_back(mark);
        }

        // Other deliveries may be from the log before this one, or their commits from the database before this one.
        let is_new =
            |one: &Sighting| self.began_at <= one.anchor.position || self.first.kind.last_number() < one.number;
        let is_known =
            |one: &Sighting| one.anchor.position < mark.delivered_until && one.number <= mark.kind.last_number();
        sightings.retain(|one| is_new(one) && is_known(one));
        sightings.sort_by_key(|one| (one.number, one.arrived_at));
        self.unwritten.note_anchors(&sightings);
        sightings.retain(|one| self.first.at < one.arrived_at);
        let numbers = sightings.iter().filter_map(|one| one.number);
        self.unwritten.numbers.extend(numbers);
        self.acked.extend(acked_positions(&sightings, !row.filter.is_empty()));
        self.acked.remove(Some(0..row.next));
    }

    /// Notes that the database has this checkpoint now, with all that this process has seen.
    pub(crate) fn written(&mut self, row: &Checkpoint) {
        self.next = row.next;
        self.generation.clone_from(&row.generation);
        self.unwritten = Unwritten::default();
    }

    /// Returns whether other clients get deliveries too. Their server then keeps the subscription's position, and goes on from
    /// there after it has lost the end of its log. So the tenure says nothing about the log.
    pub(crate) fn is_shared(&self, look: &Look<'_>) -> bool {
        match look.kind {
            Kind::Shared { .. } => true,
            Kind::Owned => self.began_at < look.others_until(),
        }
    }

    /// Returns the messages that the log must still have if this process's acks are to cover their positions.
    pub(crate) fn anchors_to_check(&self) -> &[Anchor] {
        &self.unwritten.before_pauses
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
    pub(crate) fn undecided_from(&self, look: &Look<'_>) -> u64 {
        if look.kind == Kind::Owned {
            return look.progress.floor;
        }
        let old = self.marks.iter().rfind(|mark| mark.at + LIVE <= look.ended_at);
        old.unwrap_or(&self.first).floor
    }

    /// Returns the positions whose acks can only have come from this process.
    pub(super) fn own_acks(&self, look: &Look<'_>) -> Range<u64> {
        self.began_at.max(look.others_until())..look.progress.floor
    }

    /// Returns positions below the floor that were provably not delivered to a consumer of another database.
    pub(crate) fn exclusive_positions(&self, look: &Look<'_>, row: &Checkpoint) -> Range<u64> {
        let Some(first_number) = self.first.kind.last_number() else {
            return self.own_acks(look);
        };
        let mut numbers = row.evidence.numbers.clone();
        numbers.merge(&self.unwritten.numbers);
        let start = if numbers.contains_all(1..first_number + 1) {
            0
        } else {
            self.first.delivered_until
        };
        let is_complete = |mark: &&Mark| {
            mark.numbers_since(&self.first)
                .is_some_and(|all| numbers.contains_all(all))
        };
        start..self.marks.iter().rfind(is_complete).unwrap_or(&self.first).floor
    }

    /// Returns the positions that have had no other deliveries than those with these numbers, and are acknowledged.
    pub(super) fn acks_among(&self, numbers: &Numbers, has_filter: bool) -> Ranges {
        let mut acks = Ranges::default();
        let mut marks = self.marks.iter();
        let Some(mut earlier) = marks.next() else { return acks };
        let mut start = earlier.delivered_until;
        for later in marks {
            let between = later.numbers_since(earlier);
            let is_whole = between.clone().is_some_and(|between| numbers.contains_all(between));
            let delivered = between.map_or(0, |between| between.end - between.start);
            let has_jumped = !has_filter && earlier.delivered_until + delivered < later.delivered_until;
            // In a silence, the server may have lost messages that the filter had left out, and passed others in their place.
            if is_whole && !has_jumped && earlier.silences == later.silences {
                acks.add(start..later.floor);
            } else {
                start = later.delivered_until;
            }
            earlier = later;
        }
        acks
    }
}

impl Unwritten {
    fn note_anchors(&mut self, sightings: &[Sighting]) {
        let runs = sightings.chunk_by(|a, b| b.arrived_at < a.arrived_at + PAUSE);
        let highest = runs.filter_map(|run| run.iter().map(|one| one.anchor).max_by_key(|anchor| anchor.position));
        self.before_pauses.extend(highest);
        self.anchors.extend(sightings.iter().map(|one| one.anchor));
        thin(&mut self.anchors);
    }
}

/// Between two first deliveries with consecutive numbers, the filter selects nothing.
fn acked_positions(sightings: &[Sighting], has_filter: bool) -> Vec<Range<u64>> {
    let is_bridged = |a: &Sighting, b: &Sighting| {
        let are_next = a.is_first_delivery && b.is_first_delivery && a.number.is_some_and(|a| Some(a + 1) == b.number);
        let (a_at, b_at) = (a.anchor.position, b.anchor.position);
        a.is_acked
            && b.is_acked
            && (a_at + 1 == b_at || (has_filter && are_next && a_at < b_at && b.arrived_at < a.arrived_at + PAUSE))
    };
    let runs = sightings.chunk_by(is_bridged).filter(|run| run[0].is_acked);
    runs.map(|run| run[0].anchor.position..run[run.len() - 1].anchor.position + 1)
        .collect()
}
