//! [`Survey`]: covers passed messages that have a record, before a purge deletes that.
//!
//! Records do not know their positions, so the survey reads the log. It also looks up the messages of other shards, because
//! they may belong to this one at a later replay. [`OtherShards`] can vouch for a message whose record is purged, and learn
//! of those that this shard has left out.

use std::collections::VecDeque;
use std::mem;
use std::ops::Range;
use std::time::Duration;

use inbox_core::operators::{Anchor, Ranges, Unsurveyed};
use inbox_core::{Checkpoint, Result};
use tokio::time::Instant;

use super::other_shards::{Other, OtherShards};
use super::replay::is_finished;
use super::servers::{Failure, Reader, last_anchor};
use super::setup::Setup;
use super::shards::{Placed, Sorted};
use super::track::raise_anchor;

/// The pause after a look at the other shards is this many times as long as the look, up to [`LONGEST_PAUSE`].
const PAUSE_FACTOR: u32 = 50;
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Runs between the keeper's rounds, which write what it has found. It ends with its partition's track.
pub(super) struct Survey {
    /// As at the last round, but with what was found since.
    checkpoint: Checkpoint,
    /// The checkpoint's first unsurveyed position at the last round.
    began_at: u64,
    /// What is left to read. No worker has these messages.
    left: Range<u64>,
    found: Found,
    shards: OtherShards,
    /// Their checkpoints, which are read once between two rounds.
    others: Option<Vec<Other>>,
    /// A shard that is restored covers what this one has left out again, so the others are looked at now and then.
    others_due: Instant,
}

/// What is not written yet.
#[derive(Default)]
struct Found {
    finished: Ranges,
    /// A message that recognizes these.
    anchor: Option<Anchor>,
    /// Left out, but other shards may still cover them. So they stay unsurveyed.
    contested: Ranges,
    left_out: Ranges,
}

/// Lets the surveys of all partitions take turns for as long as they may. One that fails does not hold the others up. Cancel
/// safe.
pub(super) async fn take_turns(
    setup: &Setup,
    log: &Reader,
    mut surveys: Vec<&mut Survey>,
    may_go_on: impl Fn() -> bool,
) -> Result<(), Failure> {
    let mut result = Ok(());
    let mut turns: VecDeque<_> = surveys.iter_mut().filter(|survey| survey.has_work()).collect();
    while let Some(survey) = turns.pop_front().filter(|_| may_go_on()) {
        match survey.step(setup, log).await {
            Ok(()) if survey.has_work() => turns.push_back(survey),
            step => result = result.and(step),
        }
    }
    for survey in surveys {
        survey.correct_others(setup).await?;
    }
    result
}

impl Survey {
    /// Continues an earlier survey, unless somebody else has got further. `floor` is the subscription's.
    pub(super) fn plan(earlier: Option<Self>, checkpoint: &Checkpoint, floor: u64) -> Option<Self> {
        let Range { start, end } = match &checkpoint.unsurveyed {
            Some(unsurveyed) => unsurveyed.positions.clone(),
            None if checkpoint.left_out.is_empty() => return None,
            None => 0..0,
        };
        let mut survey = Self {
            checkpoint: checkpoint.clone(),
            began_at: start,
            left: start..end.min(checkpoint.next).min(floor),
            found: Found::default(),
            shards: OtherShards::default(),
            others: None,
            others_due: Instant::now(),
        };
        if let Some(earlier) = earlier.filter(|one| (one.began_at..=one.left.start).contains(&start)) {
            (survey.left.start, survey.found) = (earlier.left.start, earlier.found);
            (survey.shards, survey.others_due) = (earlier.shards, earlier.others_due);
        }
        Some(survey)
    }

    fn has_work(&self) -> bool {
        !self.left.is_empty()
    }

    /// Does one small piece of work. Cancel safe.
    async fn step(&mut self, setup: &Setup, log: &Reader) -> Result<(), Failure> {
        let (checkpoint, start) = (&self.checkpoint, self.left.start);
        let Some(others) = &self.others else {
            let others = self.shards.read(setup, checkpoint).await?;
            self.left.end = others.iter().map(Other::undecided_from).fold(self.left.end, u64::min);
            self.others = Some(others);
            return Ok(());
        };
        if let Some(finished) = checkpoint.finished.around(start) {
            self.left.start = finished.end;
            return Ok(());
        }
        let mut excerpt = log.read(&checkpoint.partition, self.left.clone()).await?;
        // A move can pass the end of the log, so only a message shows that the positions before it will get none.
        let Some(last) = last_anchor(&excerpt) else {
            self.left.start = excerpt.end;
            return Ok(());
        };
        (excerpt.messages).retain(|fetched| !is_finished(checkpoint, &*log.log, fetched));
        let placed = setup.shards.place(excerpt.messages).into_iter();
        let (mut finished, unknown): (Vec<_>, Vec<_>) =
            placed.partition(|message| others.iter().any(|other| other.vouches_for(setup, message, &*log.log)));
        let Sorted { recorded, missing } = setup.shards.sort_by_records(unknown).await?;
        finished.extend(recorded);

        let is_contested = |message: &&Placed| {
            let is_left_out = message.shard == setup.shard && checkpoint.accountable_from <= message.position();
            is_left_out && others.iter().any(|other| other.may_cover(message, &*log.log))
        };
        let contested = missing.iter().filter(is_contested);
        (self.found.contested).extend(contested.map(|message| message.position()..message.position() + 1));
        self.cover(start, &finished, &missing, last);
        self.left.start = last.position + 1;
        Ok(())
    }

    /// Covers the stretches between the missing messages, if they have a finished one or continue a range.
    fn cover(&mut self, start: u64, finished: &[Placed], missing: &[Placed], last: Anchor) {
        let holes = missing.iter().map(Placed::position);
        let starts = [start].into_iter().chain(holes.clone().map(|hole| hole + 1));
        let stretches = starts
            .zip(holes.chain([last.position + 1]))
            .map(|(start, end)| start..end);
        let continues = start
            .checked_sub(1)
            .is_some_and(|before| self.checkpoint.finished.around(before).is_some());
        let is_finished = |stretch: &Range<u64>| {
            (continues && stretch.start == start) || finished.iter().any(|one| stretch.contains(&one.position()))
        };
        let finished: Ranges = stretches.filter(is_finished).collect();
        if !finished.is_empty() {
            self.checkpoint.cover(&finished);
            self.found.finished.extend(finished.iter());
            self.found.anchor = Some(last);
        }
    }

    /// Takes what this shard has left out of the other shards' checkpoints. Cancel safe.
    async fn correct_others(&mut self, setup: &Setup) -> Result<()> {
        let began = Instant::now();
        if !self.found.contested.is_empty() {
            if self
                .shards
                .uncover(setup, &self.checkpoint, &self.found.contested)
                .await?
            {
                self.found.left_out.extend(mem::take(&mut self.found.contested).iter());
            }
        } else if !self.checkpoint.left_out.is_empty() && began >= self.others_due {
            // A replay may be finishing the later ones.
            let mut passed = self.checkpoint.left_out.clone();
            passed.truncate(self.checkpoint.next);
            self.shards.uncover(setup, &self.checkpoint, &passed).await?;
            self.others_due = began + (PAUSE_FACTOR * began.elapsed()).min(LONGEST_PAUSE);
        }
        Ok(())
    }

    /// Adds what it has found to a checkpoint.
    pub(super) fn report_to(&self, checkpoint: &mut Checkpoint) {
        checkpoint.left_out.extend(self.found.left_out.iter());
        checkpoint.cover(&self.found.finished);
        raise_anchor(checkpoint, self.found.anchor);
        let contested = self.found.contested.iter().next();
        let until = contested.map_or(self.left.start, |first| first.start);
        let is_its = |unsurveyed: &&mut Unsurveyed| (self.began_at..until).contains(&unsurveyed.positions.start);
        if let Some(unsurveyed) = checkpoint.unsurveyed.as_mut().filter(is_its) {
            unsurveyed.positions.start = until;
        }
    }

    pub(super) fn note_written(&mut self) {
        self.found = Found {
            contested: mem::take(&mut self.found.contested),
            ..Found::default()
        };
    }
}
