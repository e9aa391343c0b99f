//! Decides what happens to deliveries at positions that the subscription has passed before.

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

/// What a keeper has said about the current replay of a partition.
#[derive(Default)]
pub(crate) struct ReplayTracker {
    doubt: DoubtState,
    /// Whether the waiting deliveries have made unversioned shards assume a move.
    has_assumed_move: bool,
}

#[derive(Default, Clone, Copy)]
enum DoubtState {
    #[default]
    None,
    /// It was reported, and has got this far.
    Reported(u64),
    /// The same if a later delivery may still show a move, so that the gate must keep asking.
    WatchingForMove(u64),
}

/// The deliveries of a partition that wait, and all that decides on them.
pub(crate) struct HeldDeliveries<'w, 's> {
    pub(crate) shard: &'w ShardContext,
    pub(crate) log: &'w LogReader,
    pub(crate) shards: &'w Shards,
    pub(crate) poll: &'w ShardPoll<'s>,
    pub(crate) partition: &'w Arc<str>,
    /// The log has its anchor.
    pub(crate) checkpoint: &'w Checkpoint,
    pub(crate) checks: &'w [ReplayCheck],
    pub(crate) has_warned_of_skips: &'w AtomicBool,
}

/// A delivery that is not [new](ReplayStatus::New).
#[derive(Clone, Copy)]
struct ReplayedDelivery<'r> {
    /// Among the questions.
    index: usize,
    check: &'r ReplayCheck,
    is_covered: bool,
}

impl ReplayTracker {
    /// Returns the checkpoint by which deliveries are judged. It lacks the doubt that was reported, until the replay has passed
    /// its positions, or another one begins.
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

    /// Decides which deliveries are skipped, and reports those that may be repeated. Returns `None` if they have to wait for
    /// another round.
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
        // Also those that only a record confirms, because a purge could delete that before their claim.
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

    /// Reports the first of the deliveries in doubt. Returns `false` if the shards have to agree on a move first, because a
    /// backup of this one may cover what is about to run here.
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
    /// Returns the places of the [stale] deliveries that are finished, although the checkpoint no longer says so.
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

    /// Leaves out the messages that were forgotten.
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
