//! [`Survey`]: covers passed messages that have a record, before a purge deletes that.
//!
//! Records do not know their positions, so the survey reads the log. It reads every message while it finds records. A stretch
//! without any can be the whole history of a log, so there it takes samples, which get closer towards the stretch's end.
//!
//! It also looks up the messages of other shards, because one that was left out may belong to this shard at a later replay.

use std::ops::Range;

use inbox_core::Checkpoint;
use inbox_core::operators::{Anchor, Ranges};

use super::servers::{CHUNK, Failure, Reader};
use super::shards::{Shards, Sorted};
use super::track::{last_anchor, raise_anchor};
use crate::broker::FetchLimit;

/// This many positions at the end of a stretch are always read.
const ALWAYS_READ: u64 = 2_000;

/// Before these, a sample leaves out at most this part of the way.
const PARTS: u64 = 16;

const SAMPLE: FetchLimit = FetchLimit::new(50, CHUNK.bytes);

/// Runs between the keeper's rounds, which write what it has found. It ends with its partition's track.
pub(super) struct Survey {
    /// The checkpoint's first unsurveyed position at the last round.
    began_at: u64,
    /// What is left to read. No worker has these messages.
    left: Range<u64>,
    finished: Ranges,
    pace: Pace,
    /// Not written yet, each with a message from its excerpt.
    found: Vec<(Range<u64>, Anchor)>,
}

#[derive(Clone, Copy)]
enum Pace {
    EveryMessage,
    Samples,
    /// A sample at this position was not blank.
    Towards(u64),
}

impl Survey {
    /// Continues an earlier survey, unless somebody else has got further. `floor` is the subscription's.
    pub(super) fn plan(earlier: Option<Self>, checkpoint: &Checkpoint, floor: u64) -> Option<Self> {
        let Range { start, end } = checkpoint.unsurveyed.as_ref()?.positions;
        let (from, pace, found) = match earlier.filter(|one| (one.began_at..=one.left.start).contains(&start)) {
            Some(earlier) => (earlier.left.start, earlier.pace, earlier.found),
            None => (start, Pace::EveryMessage, Vec::new()),
        };
        Some(Self {
            began_at: start,
            left: from..end.min(checkpoint.next).min(floor),
            finished: checkpoint.finished.clone(),
            pace,
            found,
        })
    }

    pub(super) fn has_work(&self) -> bool {
        !self.left.is_empty()
    }

    /// Reads one excerpt. Cancel safe.
    pub(super) async fn step(&mut self, shards: &Shards, log: &Reader, partition: &str) -> Result<(), Failure> {
        let start = self.left.start;
        if let Some(finished) = self.finished.around(start) {
            (self.left.start, self.pace) = (finished.end, Pace::EveryMessage);
            return Ok(());
        }
        let later = self.finished.iter().map(|range| range.start).filter(|at| *at > start);
        let end = later.fold(self.left.end, u64::min);
        let from = start
            + match self.pace {
                Pace::EveryMessage => 0,
                Pace::Samples => (end - start).saturating_sub(ALWAYS_READ) / PARTS,
                Pace::Towards(position) => position.min(end).saturating_sub(start) / 2,
            };
        let limit = if from > start { SAMPLE } else { CHUNK };
        let excerpt = log.read_up_to(partition, from..end, limit).await?;
        let last = last_anchor(&excerpt);
        let sorted = shards.sort_by_records(excerpt.messages).await?;
        let is_blank = sorted.recorded.is_empty() && !sorted.missing.is_empty();
        if from == start {
            last.inspect(|last| self.cover(start, &sorted, *last));
            self.pace = if is_blank { Pace::Samples } else { Pace::EveryMessage };
        } else if !is_blank {
            self.pace = Pace::Towards(from);
            return Ok(());
        }
        // A move can pass the end of the log, so only a message shows that the positions before it will get none.
        self.left.start = last.map_or(excerpt.end, |last| last.position + 1);
        Ok(())
    }

    /// Covers the stretches between the messages without a record, if they have one with a record or continue a range.
    fn cover(&mut self, start: u64, Sorted { missing, recorded }: &Sorted, last: Anchor) {
        let holes = missing.iter().map(|fetched| fetched.receipt);
        let starts = [start].into_iter().chain(holes.clone().map(|hole| hole + 1));
        for (start, end) in starts.zip(holes.chain([last.position + 1])) {
            let continues = start
                .checked_sub(1)
                .is_some_and(|before| self.finished.around(before).is_some());
            if continues || recorded.iter().any(|position| (start..end).contains(position)) {
                self.finished.add(start..end);
                self.found.push((start..end, last));
            }
        }
    }

    /// Adds what it has found to a checkpoint.
    pub(super) fn report_to(&self, checkpoint: &mut Checkpoint) {
        for (positions, anchor) in &self.found {
            checkpoint.finished.add(positions.clone());
            raise_anchor(checkpoint, Some(*anchor));
        }
        if let Some(unsurveyed) = &mut checkpoint.unsurveyed
            && (self.began_at..self.left.start).contains(&unsurveyed.positions.start)
        {
            unsurveyed.positions.start = self.left.start;
        }
    }

    pub(super) fn note_written(&mut self) {
        self.found.clear();
    }
}
