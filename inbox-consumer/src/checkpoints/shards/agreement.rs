//! [`Agreement`]: what the checkpoints of all shards say of a partition, whichever shard a message has belonged to. No I/O.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::Checkpoint;
use inbox_core::operators::Ranges;

use crate::checkpoints::ledger::{Ledger, Terms};

/// A shard's checkpoint, as far as the log still has its anchors.
pub(super) struct Vote {
    pub(super) checkpoint: Checkpoint,
    /// Each shard has its own clock.
    pub(super) now: SystemTime,
}

impl Vote {
    /// Returns the age of the oldest record that its gap or its survey needs.
    fn age(&self) -> Duration {
        let surveyed_since = self.checkpoint.unsurveyed.iter().map(|unsurveyed| unsurveyed.since);
        let oldest = surveyed_since.fold(self.checkpoint.complete_at, SystemTime::min);
        self.now.duration_since(oldest).unwrap_or_default()
    }
}

pub(super) struct Agreement<'v> {
    /// The checkpoint that has got furthest.
    leader: &'v Checkpoint,
    terms: Terms,
    age: Duration,
}

impl<'v> Agreement<'v> {
    /// Returns `None` without votes. Unless they are complete, the missing shard may have lost anything.
    pub(super) fn of(votes: &'v [Vote], is_complete: bool, added: Vec<bool>, epoch: u64) -> Option<Self> {
        let all = || votes.iter().map(|vote| &vote.checkpoint);
        let recognized_until = all().map(Checkpoint::recognized_until).max()?;
        let mut disputed = Ranges::default();
        for (filter, finished) in all().flat_map(finished_by_filter) {
            for other in all() {
                let mut unconfirmed = finished.clone();
                for (_, mut confirmed) in finished_by_filter(other).filter(|(its, _)| is_complete && *its == filter) {
                    // After its own anchor, it may speak of messages that a truncation has replaced.
                    confirmed.remove(Some(other.recognized_until()..recognized_until));
                    unconfirmed.remove(confirmed.iter());
                }
                disputed.extend(unconfirmed.iter());
            }
        }
        let ever_disputed = ever_disputed(votes, &disputed, epoch);
        let missed = all().filter(|one| all().any(|late| has_missed_dispute(late, one)));
        let missed = span(missed.map(|one| one.disputed.clone()));
        disputed.extend(missed.clone());

        let unsurveyed = all().filter_map(|one| Some(one.unsurveyed.as_ref()?.positions.clone()));
        Some(Self {
            leader: all().max_by_key(|one| one.next)?,
            age: votes.iter().map(Vote::age).max()?,
            terms: Terms {
                next: all().map(|one| one.next).chain(missed.map(|one| one.start)).min()?,
                passed: span(all().map(|one| one.passed.clone()).chain(disputed.iter())),
                unsurveyed: span(unsurveyed.chain(disputed.iter())),
                is_open: all().any(|one| one.is_open),
                disputed,
                ever_disputed,
                added: if is_complete { added } else { Vec::new() },
            },
        })
    }

    /// Takes a checkpoint back to the agreement.
    pub(super) fn limit(&self, Vote { checkpoint, now }: &Vote) -> Checkpoint {
        let mut ledger = Ledger::new(checkpoint.clone());
        ledger.agreed(&self.terms, self.since(*now));
        ledger.into_row()
    }

    /// Returns the checkpoint of a new shard, which still needs a seal.
    pub(super) fn first_checkpoint(&self, now: SystemTime) -> Ledger {
        Ledger::for_new_shard(self.leader, &self.terms, self.since(now), now)
    }

    fn since(&self, now: SystemTime) -> SystemTime {
        now.checked_sub(self.age)
            .map_or(UNIX_EPOCH, |since| since.max(UNIX_EPOCH))
    }
}

/// Joins the disputes that the checkpoints remember with the one at the start of `epoch`.
fn ever_disputed(votes: &[Vote], disputed: &Ranges, epoch: u64) -> (Range<u64>, u64) {
    let all = || votes.iter().map(|vote| &vote.checkpoint);
    let new = span(disputed.iter().chain(all().flat_map(|one| one.left_out.iter())));
    let last_epoch = all()
        .map(|one| one.disputed_epoch)
        .fold(if new.is_some() { epoch } else { 0 }, u64::max);
    (
        span(all().map(|one| one.disputed.clone()).chain(new)).unwrap_or_default(),
        last_epoch,
    )
}

/// Returns whether `late` is from before a change that `other` has completed with a dispute.
fn has_missed_dispute(late: &Checkpoint, other: &Checkpoint) -> bool {
    late.sharding.epoch.max(late.disputed_epoch) < other.disputed_epoch && other.disputed_epoch <= other.sharding.epoch
}

fn finished_by_filter(checkpoint: &Checkpoint) -> impl Iterator<Item = (&str, Ranges)> {
    let former = checkpoint.former.iter().map(|former| {
        let mut finished = former.finished.clone();
        finished.truncate(former.recognized_until);
        (&*former.filter, finished)
    });
    former.chain([(&*checkpoint.filter, checkpoint.finished.clone())])
}

/// Returns the smallest range that contains all these positions, if there are any.
fn span(ranges: impl Iterator<Item = Range<u64>>) -> Option<Range<u64>> {
    ranges
        .filter(|range| !range.is_empty())
        .reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))
}
