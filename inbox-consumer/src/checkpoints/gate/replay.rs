//! Decides whether to skip or process held deliveries at positions that the subscription has passed before.
//!
//! A delivery is *in doubt* if it may have been processed, but the checkpoint does not list it as finished. Without a
//! record to settle the question, we process it with a warning, or stop under `StopAtLoss`.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::{Checkpoint, Delivery, Error, ErrorKind};

use super::partition_gates::{ReplayCheck, ReplayDecisions};
use super::stale;
use crate::checkpoints::ledger::{Ledger, ReplayStatus, in_doubt_until};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};
use crate::checkpoints::shards::{Confirmation, Shards, disagreement_error};
use crate::engine::options::Checkpointing;

/// Remembers what has been reported about a partition's current replay, so that the operator is warned once per replay.
#[derive(Default)]
pub(crate) struct ReplayTracker {
    doubt: DoubtState,
    /// Whether the current batch has already made the shards reconcile their checkpoints, because one of its messages
    /// appears to have moved between shards. Only happens without a `shard_version`.
    has_assumed_move: bool,
}

#[derive(Default, Clone, Copy)]
enum DoubtState {
    #[default]
    None,
    /// We have warned that this replay may repeat effects. Holds the checkpoint's latest `next`, so that we notice
    /// another rewind.
    Reported(u64),
    /// We have warned that this replay may repeat effects, but must keep checking its deliveries, because a later one
    /// may turn out to have moved here from another shard. Holds the position of the last batch's first message in
    /// doubt.
    WatchingForMove(u64),
}

/// A partition's batch of held deliveries, with everything needed to decide which of them to skip.
pub(crate) struct HeldDeliveries<'w, 's> {
    pub(crate) shard: &'w ShardContext,
    pub(crate) log: &'w LogReader,
    pub(crate) shards: &'w Shards,
    pub(crate) poll: &'w ShardPoll<'s>,
    pub(crate) partition: &'w Arc<str>,
    /// If this checkpoint covers any of the deliveries, the caller has verified that it describes the current log.
    pub(crate) checkpoint: &'w Checkpoint,
    pub(crate) checks: &'w [ReplayCheck],
    pub(crate) has_warned_of_skips: &'w AtomicBool,
}

/// A held delivery that the checkpoint shows as finished or possibly processed, rather than [new](ReplayStatus::New).
#[derive(Clone, Copy)]
struct ReplayedDelivery<'r> {
    /// The delivery's index in the batch of replay checks.
    index: usize,
    check: &'r ReplayCheck,
    is_covered: bool,
}

impl ReplayTracker {
    /// Returns the checkpoint to judge deliveries by. Once we have warned that a replay may repeat effects, the result
    /// treats the remaining in-doubt positions as new, so that they are not held and reported again. That lasts until
    /// the replay has passed those positions, or the subscription is rewound again.
    pub(crate) fn without_reported_doubt(&mut self, checkpoint: Checkpoint) -> Checkpoint {
        let DoubtState::Reported(next) = self.doubt else {
            return checkpoint;
        };
        if !(next..in_doubt_until(&checkpoint)).contains(&checkpoint.next) {
            self.doubt = DoubtState::None;
            return checkpoint;
        }
        self.doubt = DoubtState::Reported(checkpoint.next);
        let mut ledger = Ledger::new(checkpoint);
        ledger.clear_reported_doubt();
        ledger.into_row()
    }

    /// Decides which held deliveries to skip, and reports those whose effects may be repeated. Returns `None` if the
    /// batch must wait for a later poll, because other shards have to update their checkpoints first.
    pub(crate) async fn decide(&mut self, held: HeldDeliveries<'_, '_>) -> Result<Option<ReplayDecisions>, Failure> {
        let HeldDeliveries {
            shard, log, partition, ..
        } = held;
        let mut skipped = held.stale_and_finished().await?;
        let mut replayed = held.replayed().await?;
        replayed.retain(|delivery| !skipped.contains(&delivery.index));
        if replayed.is_empty() {
            return Ok(Some(ReplayDecisions {
                skipped,
                expected_skips: 0,
            }));
        }
        let Some(confirmation) = held.shards.confirm_replay(log, partition).await? else {
            return Ok(None);
        };
        let is_confirmed = |delivery: &ReplayedDelivery<'_>| {
            delivery.is_covered
                && confirmation.confirms_finished(&*log.inner, delivery.check.position(), &delivery.check.subject)
        };
        let in_doubt = replayed.iter().copied().filter(|delivery| !is_confirmed(delivery));
        let missing = find_missing(shard, in_doubt.collect()).await?;
        if let Some(delivery) = missing.iter().find(|delivery| delivery.is_covered) {
            return Err(disagreement_error(shard, partition, delivery.check.position()));
        }
        if !self.may_run(&held, &confirmation, &missing)? {
            return Ok(None);
        }
        // Skip every delivery that the checkpoint covers, even if other shards did not confirm it and only its record
        // did. If we left it to a worker, a purge could delete the record before the claim, and the handler would run
        // again.
        replayed.retain(|delivery| delivery.is_covered);
        if let Some(first) = replayed.first() {
            held.warn_of_skips(first.check.position());
        }
        let last = replayed.last().filter(|last| last.index + 1 == held.checks.len());
        let expected_skips = |position| Some(held.checkpoint.covered_around(position)?.end - position - 1);
        skipped.extend(replayed.iter().map(|delivery| delivery.index));
        skipped.sort_unstable();
        Ok(Some(ReplayDecisions {
            skipped,
            expected_skips: last.and_then(|last| expected_skips(last.check.position())).unwrap_or(0),
        }))
    }

    /// Reports the first of the `missing` deliveries, which have no record but may have been processed before, and
    /// returns whether they may run now.
    ///
    /// Returns `false` if one of them has moved here from another shard and the shards have not yet reconciled their
    /// checkpoints. An old backup of this shard may list that message as finished, so after a restore we would skip it
    /// although its effects are lost.
    fn may_run(
        &mut self,
        held: &HeldDeliveries<'_, '_>,
        confirmation: &Confirmation,
        missing: &[ReplayedDelivery<'_>],
    ) -> Result<bool, Failure> {
        let (checkpoint, has_agreed) = (held.checkpoint, mem::take(&mut self.has_assumed_move));
        let Some(position) = missing.first().map(|first| first.check.position()) else {
            return Ok(true);
        };
        let foreign = confirmation.left_out_elsewhere(checkpoint);
        let has_moved = missing
            .iter()
            .any(|delivery| foreign.around(delivery.check.position()).is_some());
        if has_moved && !has_agreed {
            held.shards.assume_move(held.partition, checkpoint.sharding);
            self.has_assumed_move = true;
            return Ok(false);
        }
        if !matches!(self.doubt, DoubtState::WatchingForMove(last) if last < position) {
            report_possible_repeats(held.shard, held.partition, position, in_doubt_until(checkpoint))?;
        }
        self.doubt = if has_moved || foreign.iter().all(|range| range.end <= position) {
            DoubtState::Reported(checkpoint.next)
        } else {
            DoubtState::WatchingForMove(position)
        };
        Ok(true)
    }
}

impl<'w> HeldDeliveries<'w, '_> {
    /// Returns the indexes of the [stale] deliveries to skip: the log lost their messages while they were held, so the
    /// current checkpoint no longer covers them, but an earlier checkpoint proves that they are finished.
    async fn stale_and_finished(&self) -> Result<Vec<usize>, Failure> {
        let mut indexes = Vec::new();
        for (index, check) in self.checks.iter().enumerate() {
            if self.checkpoint.covers(check.position()) {
                continue;
            }
            if stale::is_finished(self.log, self.shards, self.poll, self.partition, check).await? {
                self.warn_of_skips(check.position());
                indexes.push(index);
            }
        }
        Ok(indexes)
    }

    /// Returns the held deliveries that the checkpoint shows as finished or possibly processed. Omits messages that an
    /// operator has asked to run again with `forget`.
    async fn replayed(&self) -> Result<Vec<ReplayedDelivery<'w>>, Failure> {
        let replayed = self.checks.iter().enumerate().filter_map(|(index, check)| {
            let status = check.replay_status(self.checkpoint, &*self.log.inner);
            (status != ReplayStatus::New).then_some(ReplayedDelivery {
                index,
                check,
                is_covered: status == ReplayStatus::Finished,
            })
        });
        let mut replayed: Vec<_> = replayed.collect();
        if !replayed.is_empty() {
            let forgotten = self.poll.forgotten().await?;
            replayed.retain(|delivery| !forgotten.contains(&delivery.check.anchor.id()));
        }
        Ok(replayed)
    }

    fn warn_of_skips(&self, position: u64) {
        if !self.has_warned_of_skips.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                group = %self.shard.store.group(), partition = %self.partition, position,
                "the broker replays finished messages; skipping them. To process them again, on purpose or because their \
                 effects were restored without the checkpoints, run `inbox checkpoints reset` for this group; those that \
                 have a record are still duplicates"
            );
        }
    }
}

async fn find_missing<'r>(
    shard: &ShardContext,
    mut in_doubt: Vec<ReplayedDelivery<'r>>,
) -> Result<Vec<ReplayedDelivery<'r>>, Failure> {
    let to_delivery = |replayed: &ReplayedDelivery<'_>| Delivery::new(replayed.check.anchor.id());
    let deliveries: Vec<Delivery> = in_doubt.iter().map(to_delivery).collect();
    let missing = shard.store.find_missing(&deliveries).await?;
    in_doubt.retain(|replayed| missing.contains(&to_delivery(replayed)));
    Ok(in_doubt)
}

fn report_possible_repeats(shard: &ShardContext, partition: &str, position: u64, until: u64) -> Result<(), Failure> {
    let group = shard.store.group();
    if shard.mode == Checkpointing::StopAtLoss {
        let text = format!(
            "the group {group} gets messages that it may have processed before their records were deleted, in {partition} \
             from position {position} to below {until}; to process them, run once with `Checkpointing::On`, or \
             else move the subscription forward"
        );
        return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
    }
    tracing::warn!(
        %group, partition, position, until,
        "processing messages that neither a checkpoint nor a record accounts for, although the subscription may have passed \
         them before. If it has processed them, their effects are repeated; to prevent that, stop the consumer, and move \
         the subscription forward"
    );
    Ok(())
}
