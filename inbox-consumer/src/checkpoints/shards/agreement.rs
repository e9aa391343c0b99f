//! [`Agreement`]: merges all shards' checkpoints for a partition, so that the result stays correct when messages move
//! between shards. A position stays finished only if every shard lists it as finished. Does no I/O.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::Checkpoint;
use inbox_core::operators::Ranges;

use crate::checkpoints::ledger::{AgreedState, Ledger};

/// A shard's checkpoint after comparison with the broker's log. If the broker has truncated the log or deleted recent
/// messages, the checkpoint has been cut back to the part that we can still verify.
pub(super) struct VerifiedCheckpoint {
    pub(super) checkpoint: Checkpoint,
    /// The current time by this shard's database clock. Clocks differ between shards, so we compare ages rather than
    /// timestamps.
    pub(super) now: SystemTime,
}

impl VerifiedCheckpoint {
    /// Returns the age of the oldest records that this shard still needs, to check whether acked messages were
    /// processed. For example, if the checkpoint's `complete_at` is an hour ago and nothing is
    /// [unsurveyed](Checkpoint::unsurveyed), the result is one hour.
    fn age(&self) -> Duration {
        let surveyed_since = self.checkpoint.unsurveyed.iter().map(|unsurveyed| unsurveyed.since);
        let oldest = surveyed_since.fold(self.checkpoint.complete_at, SystemTime::min);
        self.now.duration_since(oldest).unwrap_or_default()
    }
}

pub(super) struct Agreement<'v> {
    /// The checkpoint of the shard that is furthest ahead in the partition. New shards start from a copy of it.
    furthest: &'v Checkpoint,
    agreed: AgreedState,
    age: Duration,
}

impl<'v> Agreement<'v> {
    /// Merges the shards' `checkpoints`, keeping as finished only what all of them list as finished. Returns `None` if
    /// there are no checkpoints.
    ///
    /// Pass `is_complete = false` if some shard's checkpoint is missing. We then cannot tell which messages that shard
    /// has finished, so no position stays finished.
    pub(super) fn of(
        checkpoints: &'v [VerifiedCheckpoint],
        is_complete: bool,
        added: Vec<bool>,
        epoch: u64,
    ) -> Option<Self> {
        let all = || checkpoints.iter().map(|verified| &verified.checkpoint);
        let recognized_until = all().map(Checkpoint::recognized_until).max()?;
        let mut disputed = Ranges::default();
        for (filter, finished) in all().flat_map(finished_by_filter) {
            for other in all() {
                let mut unconfirmed = finished.clone();
                for (_, mut confirmed) in
                    finished_by_filter(other).filter(|(other_filter, _)| is_complete && *other_filter == filter)
                {
                    // A checkpoint can detect a truncated log only below its `recognized_until()`. Say that is 100 for
                    // `other` and 150 for another shard. The messages at 100..150 may have been replaced without
                    // `other` noticing, so `other` cannot confirm that they are finished.
                    confirmed.remove(Some(other.recognized_until()..recognized_until));
                    unconfirmed.remove(confirmed.iter());
                }
                disputed.extend(unconfirmed.iter());
            }
        }
        let ever_disputed = ever_disputed(checkpoints, &disputed, epoch);
        let missed = all().filter(|row| all().any(|stale| has_missed_dispute(stale, row)));
        let missed = span(missed.map(|row| row.disputed.clone()));
        disputed.extend(missed.clone());

        let unsurveyed = all().filter_map(|row| Some(row.unsurveyed.as_ref()?.positions.clone()));
        Some(Self {
            furthest: all().max_by_key(|row| row.next)?,
            age: checkpoints.iter().map(VerifiedCheckpoint::age).max()?,
            agreed: AgreedState {
                next: all().map(|row| row.next).chain(missed.map(|range| range.start)).min()?,
                passed: span(all().map(|row| row.passed.clone()).chain(disputed.iter())),
                unsurveyed: span(unsurveyed.chain(disputed.iter())),
                is_open: all().any(|row| row.is_open),
                disputed,
                ever_disputed,
                added: if is_complete { added } else { Vec::new() },
            },
        })
    }

    /// Returns a shard's checkpoint, rolled back so that it lists as finished only what all shards agree on.
    pub(super) fn apply_to(&self, VerifiedCheckpoint { checkpoint, now }: &VerifiedCheckpoint) -> Checkpoint {
        let mut ledger = Ledger::new(checkpoint.clone());
        ledger.apply_agreement(&self.agreed, self.since(*now));
        ledger.into_row()
    }

    /// Returns the first checkpoint for a newly added shard. The caller must complete it with `set_sealed_at` before
    /// writing it.
    pub(super) fn first_checkpoint(&self, now: SystemTime) -> Ledger {
        Ledger::for_new_shard(self.furthest, &self.agreed, self.since(now), now)
    }

    fn since(&self, now: SystemTime) -> SystemTime {
        now.checked_sub(self.age)
            .map_or(UNIX_EPOCH, |since| since.max(UNIX_EPOCH))
    }
}

/// Adds the current resharding to the history of disputes that the `checkpoints` store. A position is *disputed* if the
/// shards disagree on whether it is finished. `epoch` is the sequence number of the current resharding.
///
/// Returns:
///
/// - one range that spans all positions that have ever been disputed;
/// - the sequence number of the last resharding that found a dispute.
fn ever_disputed(checkpoints: &[VerifiedCheckpoint], disputed: &Ranges, epoch: u64) -> (Range<u64>, u64) {
    let all = || checkpoints.iter().map(|verified| &verified.checkpoint);
    let new = span(disputed.iter().chain(all().flat_map(|row| row.left_out.iter())));
    let last_epoch = all()
        .map(|row| row.disputed_epoch)
        .fold(if new.is_some() { epoch } else { 0 }, u64::max);
    (
        span(all().map(|row| row.disputed.clone()).chain(new)).unwrap_or_default(),
        last_epoch,
    )
}

/// Returns whether `stale` has missed a resharding that found the shards disagreeing on which positions are finished.
/// `other` is another shard's checkpoint, from which we learn of that resharding.
///
/// For example, a resharding finds that only shard A lists position 7 as finished, and marks 7 as unfinished. Shard A
/// is then restored from an older backup. Its checkpoint lists 7 as finished again, and we must not trust that.
fn has_missed_dispute(stale: &Checkpoint, other: &Checkpoint) -> bool {
    stale.sharding.epoch.max(stale.disputed_epoch) < other.disputed_epoch
        && other.disputed_epoch <= other.sharding.epoch
}

fn finished_by_filter(checkpoint: &Checkpoint) -> impl Iterator<Item = (&str, Ranges)> {
    let former = checkpoint.former.iter().map(|former| {
        let mut finished = former.finished.clone();
        finished.truncate(former.recognized_until);
        (&*former.filter, finished)
    });
    former.chain([(&*checkpoint.filter, checkpoint.finished.clone())])
}

/// Returns the smallest range that contains all the `ranges`, or `None` if they are all empty.
fn span(ranges: impl Iterator<Item = Range<u64>>) -> Option<Range<u64>> {
    ranges
        .filter(|range| !range.is_empty())
        .reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))
}
