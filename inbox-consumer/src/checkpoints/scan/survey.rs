//! [`Survey`]: covers passed messages that have a record, before a purge deletes that.
//!
//! It also looks up the messages of other shards, because they may belong to this one at a later replay.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, Message, Result};

use crate::checkpoints::ledger::{Fate, Findings, is_finished, thin};
use crate::checkpoints::round::Round;
use crate::checkpoints::servers::{Failure, Reader, Site, anchors};
use crate::checkpoints::shards::{OtherShards, Placed, Shards, Sorted};

/// Runs between the keeper's rounds, which write what it has found. It ends with its partition's track.
pub(crate) struct Survey {
    /// As at the last round.
    checkpoint: Checkpoint,
    /// What is left to read. No worker has these messages.
    left: Range<u64>,
    /// What is not written yet.
    found: Findings,
    /// `None` for a database that is alone.
    others: Option<OtherShards>,
    /// Whether its last read of the log has failed.
    has_failed: bool,
}

impl Survey {
    /// Continues an earlier survey below `end`, unless somebody else has got further.
    pub(crate) fn plan(earlier: Option<Self>, checkpoint: &Checkpoint, end: u64, shards: &Shards) -> Option<Self> {
        let all = match &checkpoint.unsurveyed {
            Some(unsurveyed) => unsurveyed.positions.clone(),
            None if checkpoint.left_out.is_empty() => return None,
            None => 0..0,
        };
        let mut survey = Self {
            checkpoint: checkpoint.clone(),
            left: all.start..all.end.min(checkpoint.next).min(end),
            found: Findings::default(),
            others: shards.others(),
            has_failed: false,
        };
        let continues = |one: &Self| (one.found.positions.start..=one.left.start).contains(&all.start);
        if let Some(earlier) = earlier.filter(continues) {
            survey.left.start = earlier.left.start;
            survey.found = earlier.found;
            survey.others = earlier.others;
            survey.has_failed = earlier.has_failed;
            if let Some(others) = &mut survey.others {
                others.expire();
            }
        }
        survey.found.positions.start = all.start;
        Some(survey)
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.left.is_empty()
    }

    pub(crate) fn has_covered(&self) -> bool {
        !self.found.finished.is_empty()
    }

    /// Returns whether the `current` checkpoint has lost coverage that this survey relied on, as when another process
    /// finds anchors deleted. The survey did not look up the records at those positions, so it must read them again.
    pub(crate) fn is_stale(&self, current: &Checkpoint) -> bool {
        let mut uncovered = self.checkpoint.finished.clone();
        uncovered.remove([0..self.found.positions.start, self.left.start..u64::MAX]);
        uncovered.remove(current.finished.iter());
        let mut filters = self.checkpoint.former.iter().zip(&current.former);
        !uncovered.is_empty() || filters.any(|(old, new)| new.recognized_until < old.recognized_until)
    }

    /// Does one small piece of work. Cancel safe.
    pub(crate) async fn step(
        &mut self,
        site: &Site,
        log: &Reader,
        shards: &Shards,
        round: &Round<'_>,
    ) -> Result<(), Failure> {
        let (checkpoint, start) = (&self.checkpoint, self.left.start);
        if let Some(finished) = checkpoint.finished.around(start) {
            self.left.start = finished.end;
            return Ok(());
        }
        if let Some(others) = &mut self.others {
            self.left.end = self.left.end.min(others.undecided_from(site, checkpoint).await?);
            if self.left.is_empty() {
                return Ok(());
            }
        }
        let excerpt = log.read(&checkpoint.partition, self.left.clone()).await;
        // Reads are half a minute apart after a failure, and a single one can be a short outage.
        self.found.is_blocked = self.has_failed && excerpt.is_err();
        self.has_failed = excerpt.is_err();
        let mut excerpt = excerpt?;
        let seen = anchors(&excerpt);
        // A move can pass the end of the log, so only a message shows that the positions before it will get none.
        let Some(end) = seen.last().map(|last| last.position + 1) else {
            self.left.start = excerpt.end;
            return Ok(());
        };
        (excerpt.messages).retain(|fetched| !is_finished(checkpoint, &*log.log, fetched));
        let is_vouched_for = |one: &Placed| self.others.iter().any(|others| others.vouch_for(one, &*log.log));
        let (mut finished, unknown): (Vec<_>, Vec<_>) = shards
            .place(site, excerpt.messages)
            .into_iter()
            .partition(is_vouched_for);
        let Sorted { recorded, missing } = shards.sort_by_records(unknown).await?;
        finished.extend(recorded);
        let fates = fates(site, round, &finished, &missing).await?;

        if let Some(others) = &mut self.others {
            others.contest(site, checkpoint, &missing, &*log.log);
        }
        self.found.fates.extend(fates);
        let covered = self.stretches(start..end, &finished, &missing);
        if !covered.is_empty() {
            self.found.finished.extend(covered.iter());
            self.found.anchors.extend(seen);
            thin(&mut self.found.anchors);
        }
        self.left.start = end;
        Ok(())
    }

    /// Returns the stretches between the missing messages that have a finished one, or continue a range.
    fn stretches(&self, Range { start, end }: Range<u64>, finished: &[Placed], missing: &[Placed]) -> Ranges {
        let holes = missing.iter().map(Placed::position);
        let starts = [start].into_iter().chain(holes.clone().map(|hole| hole + 1));
        let stretches = starts.zip(holes.chain([end])).map(|(start, end)| start..end);
        let is_covered = |at| {
            self.checkpoint
                .finished
                .around(at)
                .or(self.found.finished.around(at))
                .is_some()
        };
        let continues = start.checked_sub(1).is_some_and(is_covered);
        let is_finished = |stretch: &Range<u64>| {
            (continues && stretch.start == start) || finished.iter().any(|one| stretch.contains(&one.position()))
        };
        stretches.filter(is_finished).collect()
    }

    /// Takes what this shard has left out of the other shards' checkpoints. Cancel safe.
    pub(crate) async fn correct_others(&mut self, site: &Site) -> Result<()> {
        if let Some(others) = &mut self.others {
            let left_out = others.correct(site, &self.checkpoint).await?;
            self.found.left_out.extend(left_out.iter());
        }
        Ok(())
    }

    pub(crate) fn findings(&mut self) -> &Findings {
        let contested = self.others.as_ref().and_then(OtherShards::first_contested);
        self.found.positions.end = contested.unwrap_or(self.left.start);
        &self.found
    }

    pub(crate) fn note_written(&mut self) {
        self.found = Findings {
            positions: self.found.positions.clone(),
            ..Findings::default()
        };
    }
}

/// Returns what has happened to the messages of this shard.
async fn fates(site: &Site, round: &Round<'_>, finished: &[Placed], missing: &[Placed]) -> Result<Vec<(u64, Fate)>> {
    let is_own = |one: &&Placed| one.shard == site.shard;
    let mut fates: Vec<_> = (finished
        .iter()
        .filter(is_own)
        .map(|one| (one.position(), Fate::Explained)))
    .collect();
    if missing.iter().any(|one| is_own(&one)) {
        let (forgotten, kept_since) = (round.forgotten().await?, round.kept_since().await?);
        let missing = missing
            .iter()
            .filter(is_own)
            .filter(|one| !forgotten.contains(&one.fetched.message.id));
        fates.extend(missing.map(|one| (one.position(), fate(site, &one.fetched.message, round.now, kept_since))));
    }
    fates.sort_by_key(|(position, _)| *position);
    Ok(fates)
}

/// Judges a message without a record by its age, which its record cannot have exceeded.
fn fate(site: &Site, message: &Message, now: SystemTime, kept_since: Option<SystemTime>) -> Fate {
    let Some(time) = message.published_at else {
        return Fate::Unknown;
    };
    match site.retention {
        _ if kept_since.is_some_and(|kept| kept <= time) => Fate::Missing,
        Some(retention) if now.duration_since(time).unwrap_or_default() < retention => Fate::Missing,
        Some(_) => Fate::Expired,
        None => Fate::Unknown,
    }
}
